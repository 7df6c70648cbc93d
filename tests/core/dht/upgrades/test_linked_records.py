"""The stored form of a linked record never changes."""

from __future__ import annotations

from agi.core.dht.protocol.formats.record import verify
from agi.core.dht.protocol.registers.consensus import CommitLink, Done, Undo, state_of

LINKED_RECORD = (
    "800000000005000100000000000000071c00000000000001bf93e7aee9a21ee30000000000000000c0c09d14009193c4106e"
    "6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e1401c4036e6577c0c09000c290909093c4107474747474747474747474747474747491"
    "c40162950ac4036f6c64000100"
)
"""The key "a" as the first release with one-round commits stored it."""


def test_a_stored_linked_record_is_still_read() -> None:
    state = state_of(verify(b"a", bytes.fromhex(LINKED_RECORD)))
    assert (state.version, state.value, state.done) == (20, b"new", (Done(b"n" * 16, 20, 1),))
    assert state.link == CommitLink(b"t" * 16, [b"b"], Undo(10, b"old", 0, 1, 0))
