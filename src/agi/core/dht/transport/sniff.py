"""Protocol sniffing: identifies a connection's protocol from its first bytes.

>>> starts = b"GET /metrics HTTP/1.1", b"\\x16\\x03\\x01", b"\\x20\\x00\\x00\\x00\\xd7\\x01"
>>> tuple(map(detect_protocol, starts))
('HTTP', 'TLS', '')
"""

from __future__ import annotations

import contextlib

from agi.core.dht.transport.codec import MAGIC

START_BYTES = 6
"""How many leading bytes are enough to recognise each protocol. No native frame is shorter."""
CLIENT_HELLO_BYTES_MAX = 64 * 1024
"""A longer TLS ClientHello is not inspected. Typical ones have up to 2 KB, or more with post-quantum key shares."""

_METHODS = (b"GET ", b"HEAD ", b"POST ", b"PUT ", b"DELETE", b"OPTION", b"PATCH ", b"CONNEC", b"TRACE ")
_HTTP2 = b"PRI * "
_HTTP2_SETTINGS = b"\x04\x00\x00"
"""The start of a server's HTTP/2 SETTINGS frame, after the length field."""
_TLS = b"\x16\x03"
_FRAME_MAGIC = bytes((MAGIC,))
_CONTAINER_MIN = b"\x80"
_RECORD_HEAD = 5
_MESSAGE_HEAD = 4
_CLIENT_HELLO = 1
_VERSION_AND_RANDOM = 34
_ALPN = 16


def detect_protocol(start: bytes) -> str:
    """Identifies a connection's protocol from its first bytes. Returns "HTTP", "HTTP/2", "TLS", or an empty string for
    anything else, including this store's native protocol."""
    if start.startswith(_METHODS):
        return "HTTP"
    if start.startswith(_HTTP2) or start[3:START_BYTES] == _HTTP2_SETTINGS:
        return "HTTP/2"
    return "TLS" if is_tls(start) else ""


def is_tls(start: bytes) -> bool:
    """Returns whether a connection starts with a TLS handshake, given at least `tls_probe_bytes(start)` bytes.

    A native frame starts with its length, which can equal a TLS record header. The seventh byte tells them apart: it
    opens a MessagePack container in a frame, and is the high byte of the handshake's length in TLS.
    """
    return start.startswith(_TLS) and not (start[4:5] == _FRAME_MAGIC and start[6:7] >= _CONTAINER_MIN)


def tls_probe_bytes(start: bytes) -> int:
    """Returns how many leading bytes of a connection are needed to decide whether it uses TLS, given the bytes received
    so far."""
    if not _TLS.startswith(start[:2]):
        return 1
    return 7 if start[4:5] == _FRAME_MAGIC else _RECORD_HEAD


def alpn_protocols(start: bytes) -> tuple[bytes, ...] | int:
    """Returns the ALPN protocol names in a TLS ClientHello, in order. The result is empty if there are none or the
    message is malformed.

    If the ClientHello is incomplete, returns the number of bytes that are needed before the next attempt.
    """
    message = b""
    at = 0
    while True:  # A ClientHello may span several records.
        body = at + _RECORD_HEAD
        end = body + int.from_bytes(start[at + 3 : body]) if len(start) >= body else body
        if end > CLIENT_HELLO_BYTES_MAX or not _TLS.startswith(start[at : at + 2]):
            return ()
        if len(start) < end:
            return end
        if end == body:
            return ()  # Otherwise a client could send empty records forever.
        message = message + start[body:end]
        at = end
        if len(message) >= _MESSAGE_HEAD:
            size = _MESSAGE_HEAD + int.from_bytes(message[1:_MESSAGE_HEAD])
            if message[0] != _CLIENT_HELLO or size > CLIENT_HELLO_BYTES_MAX:
                return ()
            if len(message) >= size:
                return _names(message[_MESSAGE_HEAD:size])


def _names(hello: bytes) -> tuple[bytes, ...]:
    names: list[bytes] = []
    with contextlib.suppress(ValueError):
        rest = hello[_VERSION_AND_RANDOM:]
        for width in (1, 2, 1):  # Skip the session id, cipher suites and compression methods.
            _, rest = _cut(rest, width)
        extensions, _ = _cut(rest, 2)
        while extensions:
            kind = int.from_bytes(extensions[:2])
            content, extensions = _cut(extensions[2:], 2)
            if kind == _ALPN:
                listed, _ = _cut(content, 2)
                while listed:
                    name, listed = _cut(listed, 1)
                    names.append(name)
    return tuple(names)


def _cut(data: bytes, width: int) -> tuple[bytes, bytes]:
    """Splits off a field with a `width`-byte length prefix, and returns it with the remaining data. Raises ValueError
    if it is truncated."""
    end = width + int.from_bytes(data[:width])
    if len(data) < max(width, end):
        raise ValueError("a length-prefixed field of the TLS ClientHello is truncated")
    return data[width:end], data[end:]


def refusal(protocol: str, text: str) -> bytes:
    """Returns a response that rejects a client speaking this protocol on the wrong port. It includes the text if the
    protocol can carry one."""
    if protocol == "TLS":
        return b"\x15\x03\x01\x00\x02\x02\x78"  # the fatal alert `no_application_protocol`
    # A gRPC client fails immediately on an HTTP/1.1 response, whereas after a proper HTTP/2 GOAWAY it would reconnect
    # without backoff.
    body = f"{text}\n".encode()
    head = f"HTTP/1.1 421 Misdirected Request\r\nContent-Type: text/plain\r\nContent-Length: {len(body)}\r\n"
    return head.encode() + b"Connection: close\r\n\r\n" + body
