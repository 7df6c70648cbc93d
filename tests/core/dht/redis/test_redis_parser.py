"""The RESP parser returns the same requests however the input is split, and uses bounded memory."""

from __future__ import annotations

import pytest

from agi.core.dht.redis.resp import parser as requests
from agi.core.dht.redis.resp.parser import (
    HTTP_ANSWER,
    TLS_ANSWER,
    NotRedis,
    Parser,
    ProtocolError,
    RefusedRequest,
    split_line,
)

STREAM = (
    b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n" + b"*3\r\n$3\r\nSET\r\n$4\r\n\r\n\r\n\r\n$0\r\n\r\n" + b"PING\r\n"
    b"\r\n" + b"*0\r\n" + b"*1\r\n$5000\r\n" + b"x" * 5000 + b"\r\n"
)
REQUESTS = [[b"GET", b"k"], [b"SET", b"\r\n\r\n", b""], [b"PING"], [b"x" * 5000]]


@pytest.mark.parametrize("size", [1, 2, 7, 100, 10_000])
def test_request_is_the_same_however_the_input_is_split(size: int) -> None:
    parser = Parser()
    found = [request for at in range(0, len(STREAM), size) for request in parser.feed(STREAM[at : at + size])]
    assert found == REQUESTS
    assert not parser.held


def test_each_argument_of_a_long_request_is_parsed_once(monkeypatch: pytest.MonkeyPatch) -> None:
    read = []
    monkeypatch.setattr(requests, "_number", lambda text, error: read.append(text) or int(text))
    data = b"*3000\r\n" + b"$1\r\nx\r\n" * 3000
    parser = Parser()
    found = [request for at in range(0, len(data), 70) for request in parser.feed(data[at : at + 70])]
    assert found == [[b"x"] * 3000]
    assert not parser.held
    assert len(read) < 3001 + 2 * len(data) / 70


@pytest.mark.parametrize(
    ("data", "said"),
    [
        (b"*1000000000000000000000000000000000000000", "too big mbulk count string"),
        (b"*x\r\n", "invalid multibulk length"),
        (b"*1\r\n$-1\r\n", "invalid bulk length"),
        (b"*1\r\n:1\r\n", "expected '$', got ':'"),
        (b"*1\r\n" + b"$" * 40, "too big bulk count string"),
        (b"x" * 70_000, "too big inline request"),
        (b'GET "k\r\n', "unbalanced quotes in request"),
    ],
)
def test_invalid_input_is_rejected_before_it_is_buffered(data: bytes, said: str) -> None:
    with pytest.raises(ProtocolError) as refused:
        Parser().feed(data)
    assert str(refused.value) == said


def encoded(*words: bytes) -> bytes:
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words)


@pytest.mark.parametrize("size", [1, 2, 7, 100, 100_000])
@pytest.mark.parametrize(
    ("words", "reason"),
    [
        ([b"SET", b"k", b"PING\r\n" * 5000], "at most 6000 bytes"),
        ([b"SET", b"k", b"*1\r\n$4\r\nPING\r\n" * 2000, b"EX", b""], "at most 6000 bytes"),
        ([b"MSET", *[b"x" * 2000] * 10], "at most 6000 bytes"),
        ([b"DEL", *[b"k"] * 2000], "at most 20 arguments; got 2001"),
    ],
    ids=["last", "middle", "sum", "count"],
)
def test_an_oversized_request_is_discarded_as_it_arrives(
    monkeypatch: pytest.MonkeyPatch, words: list[bytes], reason: str, size: int
) -> None:
    monkeypatch.setattr(requests, "REQUEST_BYTES_MAX", 6000)
    monkeypatch.setattr(requests, "WORDS_MAX", 20)
    data = STREAM + encoded(*words) + STREAM
    parser = Parser()
    found = []
    for at in range(0, len(data), size):
        found += parser.feed(data[at : at + size])
        assert parser.held < 6000
    refused = found.pop(len(REQUESTS))
    assert isinstance(refused, RefusedRequest)
    assert reason in refused.reason
    assert "put_many" in refused.reason
    assert found == REQUESTS * 2
    assert not parser.is_inside_request


def test_a_request_can_be_refused_after_any_of_its_bytes() -> None:
    data = encoded(b"SET", b"k\r\n", b"", b"$1\r\nv")
    for cut in range(len(b"*4\r\n"), len(data)):
        parser = Parser()
        assert parser.feed(data[:cut]) + parser.refuse("no room") == []
        assert parser.is_inside_request
        refused, *others = parser.feed(data[cut:] + STREAM)
        assert isinstance(refused, RefusedRequest)
        assert others == REQUESTS


def test_unauthenticated_client_may_send_only_small_requests() -> None:
    for data, said in (
        (b"*11\r\n", "unauthenticated multibulk length"),
        (b"*2\r\n$4\r\nAUTH\r\n$16385\r\n", "unauthenticated bulk length"),
        (b"x" * 17_000, "too big inline request"),
    ):
        with pytest.raises(ProtocolError, match=said):
            Parser(trusted=False).feed(data)
    parser = Parser(trusted=False)
    large = b"*1\r\n$20000\r\n" + b"x" * 20_000 + b"\r\n"
    assert parser.feed(b"AUTH secret\r\n" + large) == [[b"AUTH", b"secret"]]
    parser.trusted = True
    assert parser.feed(b"") == [[b"x" * 20_000]]


def test_other_protocols_get_a_protocol_specific_error() -> None:
    for data, answer in (
        (b"GET / HTTP/1.1\r\n", HTTP_ANSWER),
        (b"POST /x HTTP/1.0\r\n", HTTP_ANSWER),
        (b"Host: localhost\r\n", HTTP_ANSWER),
        (b"\x16\x03\x01\x02\x00", TLS_ANSWER),
    ):
        with pytest.raises(NotRedis) as refused:
            Parser().feed(data)
        assert refused.value.answer == answer


@pytest.mark.parametrize(
    ("line", "words"),
    [
        (b"  set  k v ", [b"set", b"k", b"v"]),
        (b"set k \"a b\\n\\x41\\q\\\"\" 'it\\'s \\n'", [b"set", b"k", b'a b\nAq"', b"it's \\n"]),
        (b"", []),
    ],
)
def test_inline_commands_support_quotes(line: bytes, words: list[bytes]) -> None:
    assert split_line(line) == words


def test_an_inline_argument_may_hold_an_http_request_line() -> None:
    assert Parser().feed(b'RPUSH log "GET / HTTP/1.1"\r\n') == [[b"RPUSH", b"log", b"GET / HTTP/1.1"]]


def test_blank_lines_do_not_hold_back_a_login() -> None:
    assert Parser(trusted=False).feed(b"\r\nAUTH x\r\nPING\r\n") == [[b"AUTH", b"x"]]
