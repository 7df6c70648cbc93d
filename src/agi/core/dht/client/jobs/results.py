"""How the bodies, the results and the progress of jobs are encoded."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any

import msgspec

from agi.core.dht.client.codecs import Codec, Json, MessagePack
from agi.core.dht.client.jobs.codec_locks import lock_of
from agi.core.dht.client.jobs.fixed_order import in_fixed_order
from agi.core.dht.errors import UNREADABLE, InvalidRequest, InvalidValue
from agi.core.dht.jobs.digests import digest_of
from agi.core.dht.jobs.records import Result

PROGRESS_BYTES_MAX = 2048

_codec: MessagePack[Any] = MessagePack()


def _encode(codec: Codec[Any], value: object) -> Any:
    return lock_of(codec).call(lambda: _copied(codec.encode(value)))


def _decode(codec: Codec[Any], stored: bytes) -> Any:
    return lock_of(codec).call(lambda: codec.decode(stored))


def _copied(encoded: Any) -> Any:
    """Copies a buffer, which its owner may reuse for the next value."""
    return bytes(encoded) if isinstance(encoded, bytearray | memoryview) else encoded


class KeyedBody(msgspec.Struct, frozen=True, gc=False):
    """The encoded body of a job with a key, and the first two fields of its `Inputs`."""

    stored: Any
    digest: bytes = b""
    value_digest: bytes = b""


@dataclass(frozen=True, slots=True)
class JobCodecs:
    """The codecs of one queue object. Without `result`, the codec of the bodies also converts the results. Without
    either, a body is bytes, and a result is bytes or MessagePack."""

    body: Codec[Any] | None = None
    result: Codec[Any] | None = None

    def __post_init__(self) -> None:
        for codec in (self.body, self.result):
            if codec is None:
                continue
            if isinstance(codec, type) or not hasattr(codec, "encode") or not hasattr(codec, "decode"):
                raise InvalidRequest(f"a codec must be an object such as Json() or TEXT; got {codec!r:.60}")

    def encode_body(self, body: Any) -> Any:
        return _copied(body) if self.body is None else _encode(self.body, body)

    def encode_keyed_body(self, body: Any) -> KeyedBody:
        if isinstance(body, KeyedBody):  # The blocking client has encoded it in the application's thread.
            return body
        stored = self.encode_body(body)
        if not isinstance(stored, bytes):
            return KeyedBody(stored)  # The submission refuses it.
        value = in_fixed_order(self.body, body)
        return KeyedBody(stored, digest_of(stored), b"" if value is None else digest_of(value))

    def encode_scheduled_body(self, body: Any) -> Any:
        try:
            return self.encode_body(body)
        except InvalidValue as error:
            raise InvalidValue(f"a schedule needs a `body` that the queue's codec accepts: {error.message}") from None

    def decode_body(self, body: bytes) -> Any:
        return body if self.body is None else _decode(self.body, body)

    def encode_result(self, value: object) -> Result:
        """Encodes a job's return value. None bypasses the codec, so that a function need not return anything."""
        codec = self.body if self.result is None else self.result
        if codec is not None and value is not None:
            with _result_codec_advice():
                value = _encode(codec, value)
            if isinstance(value, str):
                raise InvalidValue("a codec's encode() must return bytes; got str")
        return encode_result(value)

    def encode_step(self, name: str, value: object) -> Result:
        """Encodes what a step has returned. Raises InvalidValue, also if the value could not be read back, because it
        would then fail every later start."""
        try:
            encoded = value if self.result is None or value is None else _encode(self.result, value)
            if self.result is not None and isinstance(encoded, str):
                raise InvalidValue("a codec's encode() must return bytes; got str")
            stored = encode_result(encoded)
            self._step_value(stored)
        except InvalidValue as error:
            raise InvalidValue(f"the value of the step {name!r} cannot be stored: {error.message}") from None
        return stored

    def decode_step(self, name: str, stored: Result) -> Any:
        """Raises InvalidValue if the step's codec has changed since it stored the value."""
        try:
            return self._step_value(stored)
        except InvalidValue as error:
            raise InvalidValue(
                f"the step {name!r} has stored a value that its codec cannot read: {error.message}; rename the step "
                "to run it again"
            ) from None

    def _step_value(self, stored: Result) -> Any:
        return (
            _decode(self.result, stored.value) if self.result is not None and stored.is_bytes else decode_result(stored)
        )

    def decode_result(self, stored: Any) -> Any:
        """Decodes a result, given as a queue without codecs returns it. Raises InvalidValue if it would lose fields,
        which a worker cannot know, because the reader may have another codec."""
        codec = self.body if self.result is None else self.result
        if codec is None or not isinstance(stored, bytes):
            return stored
        with _result_codec_advice():
            value = _decode(codec, stored)
        if self.result is not None:
            return value
        if lost := _fields_lost(codec, stored, value):
            raise InvalidValue(f"the codec of the bodies would drop the result's fields {lost}: pass `result_codec`")
        return value


NO_CODECS = JobCodecs()


def _fields_lost(codec: Codec[Any], stored: bytes, value: Any) -> list[str]:
    """Returns the stored fields that a decoded value lacks, because its type ignores those that it does not know."""
    lost: set[str] = set()
    if isinstance(codec, Json | MessagePack):
        decode = msgspec.json.decode if isinstance(codec, Json) else msgspec.msgpack.decode
        with suppress(InvalidValue, *UNREADABLE):
            again = _encode(codec, value)
            pairs = [] if again == stored else [(decode(stored), decode(again))]
            for before, after in pairs:  # Breadth-first: children are appended during the loop.
                if isinstance(before, dict) and isinstance(after, dict):
                    lost.update(map(str, before.keys() - after.keys()))
                    pairs += [(before[name], after[name]) for name in before if name in after]
                elif isinstance(before, list) and isinstance(after, list):
                    lost.update(map(str, range(len(after), len(before))))
                    pairs += zip(before, after, strict=False)
    return sorted(lost)


@contextmanager
def _result_codec_advice() -> Iterator[None]:
    try:
        yield
    except InvalidValue as error:
        raise InvalidValue(f"{error.message}; if results have a type of their own, pass `result_codec`") from None


def encode_result(value: object) -> Result:
    """Encodes a job's return value without a codec. Raises InvalidValue if MessagePack cannot store it."""
    if isinstance(value, Result):  # The blocking client has encoded it in the application's thread.
        return value
    if isinstance(value, bytes | bytearray | memoryview):
        return Result(True, bytes(value))
    try:
        return Result(False, _codec.encode(value))
    except InvalidValue as error:
        raise InvalidValue(
            f"a job's result must be bytes, or a value that MessagePack stores: {error.message}"
        ) from None


def decode_result(result: Result) -> Any:
    return result.value if result.is_bytes else _codec.decode(result.value)


def encode_progress(progress: object) -> bytes:
    """Encodes a progress report as MessagePack. Raises InvalidValue if that fails or is too large."""
    encoded = _codec.encode(progress)
    if len(encoded) > PROGRESS_BYTES_MAX:
        raise InvalidValue(f"progress must be at most {PROGRESS_BYTES_MAX} bytes as MessagePack; got {len(encoded)}")
    return encoded


def decode_progress(encoded: bytes) -> Any:
    return _codec.decode(encoded) if encoded else None
