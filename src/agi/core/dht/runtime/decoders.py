"""Thread-safe typed decoding with msgspec.

When msgspec first meets a struct, dataclass, named tuple or typed dict, it caches the field types on the class before
it has resolved them all. A second thread that decodes meanwhile reads a null pointer, which kills the process. Decoders
of such types are therefore built here, under one lock, because different types share nested ones. `protocol/` and
`ring/` cannot use locks, so each of their modules builds its decoders on import, before other threads see its classes.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import cache
from typing import Any, TypeAlias, TypeVar, overload

import msgspec

from agi.core.dht import system
from agi.core.dht.errors import UNREADABLE, InvalidRequest

T = TypeVar("T")
Encoded: TypeAlias = bytes | bytearray | memoryview | msgspec.Raw

_build_lock = threading.RLock()
system.at_fork(before=_build_lock.acquire, after_in_parent=_build_lock.release, after_in_child=_build_lock.release)


def build_decoder(module: Any, kind: Any, **options: Any) -> Callable[[Encoded], Any]:
    """Returns a new decode function for `kind`. `module` is `msgspec.json` or `msgspec.msgpack`."""
    with _build_lock:
        decode: Callable[[Encoded], Any] = module.Decoder(kind, **options).decode
    return decode


_shared_decoder = cache(build_decoder)


@overload
def msgpack_decoder(kind: type[T]) -> Callable[[Encoded], T]: ...
@overload
def msgpack_decoder(kind: Any) -> Callable[[Encoded], Any]: ...
def msgpack_decoder(kind: Any) -> Callable[[Encoded], Any]:
    return _shared_decoder(msgspec.msgpack, kind)


@overload
def json_decoder(kind: type[T]) -> Callable[[Encoded], T]: ...
@overload
def json_decoder(kind: Any) -> Callable[[Encoded], Any]: ...
def json_decoder(kind: Any) -> Callable[[Encoded], Any]:
    return _shared_decoder(msgspec.json, kind)


def decode_request(packed: bytes, kind: type[T]) -> T:
    """Decodes the MessagePack argument of a query. Raises InvalidRequest."""
    try:
        return msgpack_decoder(kind)(packed)
    except UNREADABLE as error:
        raise InvalidRequest(f"malformed {kind.__name__}: {error}") from None


def convert(value: object, kind: type[T]) -> T:
    """Converts built-in types to `kind`."""
    with _build_lock:
        return msgspec.convert(value, kind)
