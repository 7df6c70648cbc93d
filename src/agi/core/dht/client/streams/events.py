"""Events as applications see them, and their conversion to and from the stored form."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, Generic, NamedTuple

from agi.core.dht.client.codecs import RAW, Codec
from agi.core.dht.client.type_variables import Value
from agi.core.dht.errors import InvalidRequest, InvalidValue
from agi.core.dht.parts.stream_cursor import Page, stored_events
from agi.core.dht.protocol.formats.streams import encode
from agi.core.dht.protocol.registers.streams import APPEND_EVENTS_MAX

EVENT_BYTES_MAX = 4 * 1024 * 1024
APPEND_BYTES_MAX = 64 * 1024 * 1024


class StreamEvent(NamedTuple, Generic[Value]):
    """An event of a stream.

    Attributes:
        offset: its position, which is one above that of the previous event, unless the stream was restored from a
            backup in between. Pass it as `after` to resume.
        value: None if `begins` is true.
        writer: the name of its writer, or an empty string if it is from `append`.
        begins: marks the start of a writer, which replaces any earlier writer of that name.
    """

    offset: int
    value: Value
    writer: str
    begins: bool


def check_codec(codec: Codec[Any] | None) -> Codec[Any]:
    if codec is None:
        return RAW
    if isinstance(codec, type | str) or not hasattr(codec, "encode") or not hasattr(codec, "decode"):
        raise InvalidRequest(f"a codec must be an object such as Json() or TEXT; got {codec!r:.60}")
    return codec


def encode_event(writer: str, codec: Codec[Value], value: Value) -> bytes:
    """Raises InvalidValue."""
    data = RAW.encode(codec.encode(value))
    if len(data) > EVENT_BYTES_MAX:
        raise InvalidValue(f"an event must be at most {EVENT_BYTES_MAX} bytes; got {len(data)}")
    return encode((writer, data))  # A StoredEvent without its last field.


def encode_events(codec: Codec[Value], values: Iterable[Value]) -> list[bytes]:
    """Encodes the events of one `append_many`. Raises InvalidRequest, InvalidValue."""
    if isinstance(values, str | bytes | bytearray | memoryview | dict) or not isinstance(values, Iterable):
        raise InvalidRequest(f"values must be an iterable of events, such as a list; got {type(values).__name__}")
    events = []
    size = 0
    for value in values:
        events.append(event := encode_event("", codec, value))
        size += len(event)
        if size > APPEND_BYTES_MAX or len(events) > APPEND_EVENTS_MAX:
            raise InvalidRequest(
                f"one call can append at most {APPEND_EVENTS_MAX} events and {APPEND_BYTES_MAX} bytes: use a writer"
            )
    return events


def decode_events(codec: Codec[Value], page: Page) -> Iterator[StreamEvent[Value]]:
    """Yields a page's events. If the codec rejects one, the error gives its offset, so that a reader can skip it."""
    for offset, event in enumerate(stored_events(page), page.offset):
        data = event.value
        try:
            value: Any = None if data is None else codec.decode(data)
        except InvalidValue as error:
            raise InvalidValue(f"the event at offset {offset} cannot be decoded: {error.message}") from error
        yield StreamEvent(offset, value, event.writer, data is None)
