"""Replies that cannot be sent."""

from __future__ import annotations

import pytest
from structlog.testing import capture_logs

from agi.core.dht.errors import LinkClosed, Overloaded
from agi.core.dht.protocol.wire.messages import Ping
from agi.core.dht.runtime.throttle import Throttle
from agi.core.dht.transport import sessions
from agi.core.dht.transport.sessions import PeerSession, deliver


class BrokenLink:
    """Refuses each frame with the same error."""

    def __init__(self, error: Exception) -> None:
        self.error = error

    def send_frame(self, frame: bytes) -> None:
        raise self.error


@pytest.mark.parametrize("error", [LinkClosed("the peer is gone"), Overloaded("the peer reads nothing")])
def test_replies_that_cannot_be_sent_are_logged_with_their_peer_and_cause_no_flood(
    monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    monkeypatch.setattr(sessions, "_lines", Throttle(per_second=2))
    monkeypatch.setattr(sessions, "monotonic", lambda: 7.0)
    session = PeerSession("client", "c1", "run", member=False)
    level = "debug" if isinstance(error, LinkClosed) else "info"
    line = {"event": "reply_undeliverable", "log_level": level, "peer": "c1", "error": str(error)}
    with capture_logs() as lines:
        for _ in range(5):
            session.answer(BrokenLink(error), Ping())
        monkeypatch.setattr(sessions, "monotonic", lambda: 8.0)
        session.answer(BrokenLink(error), Ping())
    assert lines == [{**line, "held_back": held_back} for held_back in (0, 0, 3)]


def test_deliver_reports_whether_the_reply_was_sent() -> None:
    sent = []
    assert deliver(sent.append, Ping())
    assert sent == [Ping()]
    link = BrokenLink(LinkClosed("gone"))
    assert not deliver(link.send_frame, Ping(), trace="c1:7")
