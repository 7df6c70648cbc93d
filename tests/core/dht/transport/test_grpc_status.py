"""Errors on the gRPC wire."""

from __future__ import annotations

from urllib.parse import quote

import pytest

from agi.core.dht.errors import InvalidRequest
from agi.core.dht.transport.grpc_status import ERROR_MESSAGE_BYTES_MAX, _cut_for_status, to_status


@pytest.mark.parametrize("sign", ["x", "%", "\n", "é", "键", "\U0001f511", "\ud800"])
def test_a_long_text_fits_into_the_metadata_in_any_language(sign: str) -> None:
    """Peers accept 8 KiB. gRPC sends the status percent-encoded, and the detail in Base64."""
    error = InvalidRequest(sign * 10_000)
    text = _cut_for_status(str(error))
    assert (
        ERROR_MESSAGE_BYTES_MAX - 12
        < len(quote(text, safe=" !\"#$&'()*+,/:;<=>?@[\\]^`{|}"))
        <= ERROR_MESSAGE_BYTES_MAX
    )
    assert str(error).encode(errors="replace").startswith(text.encode())
    ((_, detail),) = to_status(error)[1]
    assert len(detail) * 4 / 3 < ERROR_MESSAGE_BYTES_MAX * 1.5


def test_short_text_is_not_truncated() -> None:
    assert _cut_for_status("没有这样的键 (100%)") == "没有这样的键 (100%)"
