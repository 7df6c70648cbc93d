"""Parsing of the W3C Trace Context header `traceparent`."""

from __future__ import annotations

import pytest

from agi.core.dht.observability.tracing import Parent

TRACE = "0af7651916cd43dd8448eb211c80319c"
SPAN = "b7ad6b7169203331"


@pytest.mark.parametrize(
    "header",
    [f"00-{TRACE}-{SPAN}-01", f"01-{TRACE}-{SPAN}-01", f"cc-{TRACE}-{SPAN}-03", f"01-{TRACE}-{SPAN}-09-more-x"],
)
def test_every_header_version_is_parsed(header: str) -> None:
    assert Parent.from_header(header) == Parent(TRACE, SPAN)


@pytest.mark.parametrize(
    "header",
    [
        f"ff-{TRACE}-{SPAN}-01",
        f"00-{TRACE}-{SPAN}-01-more",
        f"01-{TRACE}-{SPAN}-01.more",
        f"00-{TRACE}-{SPAN}-00",  # not sampled
        f"01-{TRACE}-{SPAN}-02",
        f"00-{'0' * 32}-{SPAN}-01",
        f"00-{TRACE}-{'0' * 16}-01",
        f"01-{TRACE}-{'0' * 16}-01",
        f"00-{TRACE.upper()}-{SPAN}-01",
        "",
    ],
)
def test_invalid_headers_start_no_trace(header: str) -> None:
    assert Parent.from_header(header) is None
