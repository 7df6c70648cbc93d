"""How the results and the progress of submitted jobs are encoded."""

from __future__ import annotations

from typing import Any

from agi.core.dht.client.codecs import MessagePack
from agi.core.dht.errors import InvalidValue
from agi.core.dht.queues.records import Result

PROGRESS_BYTES_MAX = 2048

_codec: MessagePack[Any] = MessagePack()


def encode_result(value: object) -> Result:
    """Encodes a job's return value. Raises InvalidValue for a value that would not be read back equal."""
    if isinstance(value, bytes | bytearray | memoryview):
        return Result(True, bytes(value))
    try:
        return Result(False, _codec.encode(value))
    except InvalidValue as error:
        raise InvalidValue(
            f"a job's result must be bytes, or a value that MessagePack stores: {error.message}"
        ) from None


def decode_result(is_bytes: bool, value: bytes) -> Any:
    return value if is_bytes else _codec.decode(value)


def encode_progress(progress: object) -> bytes:
    """Encodes a progress report as MessagePack. Raises InvalidValue if that fails or is too large."""
    if len(encoded := _codec.encode(progress)) > PROGRESS_BYTES_MAX:
        raise InvalidValue(f"progress must be at most {PROGRESS_BYTES_MAX} bytes as MessagePack; got {len(encoded)}")
    return encoded


def decode_progress(encoded: bytes) -> Any:
    return _codec.decode(encoded) if encoded else None
