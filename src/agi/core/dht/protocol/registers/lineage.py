"""Extends a register's stored history with the operations that its earlier proposals displaced (R14).

A ballot names one proposal of a key (R3). Each Accept says which ballot the proposal was computed from, and which
entries it pushed out of the history. Following those ballots back from any record therefore yields exactly the
operations that led to it. A gap only leaves an outcome unknown.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import takewhile

import msgspec
from msgspec.structs import replace

from agi.core.dht.protocol.hlc import physical_ms
from agi.core.dht.protocol.recent import RecentMap
from agi.core.dht.protocol.registers.consensus import BALLOT_BYTES, HISTORY_OPS, Done, State
from agi.core.dht.protocol.wire.messages import Op

LINEAGE_BYTES = 4 * 1024 * 1024
"""A node keeps at least this much lineage, and at most twice as much. That is about 18,000 rounds of one operation, or
90,000 operations in full rounds."""
HOT_MS = 60_000
"""A key whose stored history reaches back this far needs no lineage."""
_ENTRY_BYTES = 150
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(tuple[bytes, list[Done]]).decode


def displaced_by(before: State, after: State) -> list[Done]:
    """Returns the entries that one operation has pushed out of a key's history."""
    if after.done is before.done or len(after.done) < HISTORY_OPS:
        return []
    oldest = abs(after.done[0].version)
    return list(takewhile(lambda entry: abs(entry.version) < oldest, before.done))


def origin_of(base_ballot: bytes, base_state: State, proposal: State, displaced: list[Done], now_ms: int) -> bytes:
    """Encodes a proposal's step of the lineage. Returns empty bytes if no retry is likely to need it."""
    if len(proposal.done) < HISTORY_OPS:
        return b""
    oldest_ms = physical_ms(abs(proposal.done[0].version))
    if oldest_ms < now_ms - HOT_MS:
        return b""
    # A history that is not full has lost nothing, so the lineage ends there.
    parent_ballot = base_ballot if len(base_state.done) >= HISTORY_OPS else b""
    return _encode((parent_ballot, displaced))


class Lineage:
    """The origins of the proposals that one node has seen lately, in memory."""

    def __init__(self) -> None:
        self._origins: RecentMap[bytes, bytes] = RecentMap(LINEAGE_BYTES)

    def note(self, keys: Sequence[bytes], records: Sequence[bytes], origins: Sequence[bytes]) -> None:
        for key, record, origin in zip(keys, records, origins, strict=False):
            if origin:
                self._origins.add(record[:BALLOT_BYTES] + key, origin, len(key) + len(origin) + _ENTRY_BYTES)

    def extended(self, op: Op, ballot: bytes, state: State, floor: int, since: int = 0) -> State:
        """Returns the `state` of a ballot with a history that reaches back to `since` or the operation's, if that is
        known. Of the added entries, it has only the oldest and the operation's own. `floor` is as in `outcome`."""
        if len(state.done) < HISTORY_OPS:
            return state

        oldest = abs(state.done[0].version)
        own: list[Done] = []
        while oldest > max(since, op.since) and not own:
            origin = self._origins.get(ballot + op.key)
            if not origin:
                break
            try:
                parent_ballot, displaced = _decode(origin)
            except msgspec.DecodeError:
                break
            if parent_ballot >= ballot:  # Ballots must fall, or the walk might never end.
                break

            own = [entry for entry in displaced if entry.name == op.name]
            ballot = parent_ballot
            if displaced:
                oldest = abs(displaced[0].version)
            if not parent_ballot:  # The lineage is complete.
                oldest = min(oldest, floor)
                break

        return replace(state, done=(Done(b"", oldest, 0), *own, *state.done))
