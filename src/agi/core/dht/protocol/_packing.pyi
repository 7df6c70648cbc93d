"""Type stub for the C extension in _packing.c."""

from collections.abc import Sequence

def pack_batch(
    keys: Sequence[bytes],
    values: Sequence[bytes],
    first_hlc: int,
    writer: int,
    now_ms: int,
    expires_ms: int = 0,
    flags: int = 0,
    headers: Sequence[bytes | None] | None = None,
) -> list[bytes]: ...
