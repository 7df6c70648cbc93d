"""A state machine that looks for contradictions between failure detectors."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import Any

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule
from protocol.swim_detector_support import ALIVE, DEAD, LEFT, SUSPECT, roster

from agi.core.dht.protocol.swim.broadcast import CLAIMS_BYTES_MAX, CLAIMS_MAX, claim_bytes
from agi.core.dht.protocol.swim.detector import Effect, Membership, Pace, StatusChange
from agi.core.dht.protocol.swim.view import RosterView
from agi.core.dht.protocol.wire.messages import Message
from agi.core.dht.protocol.wire.node_messages import Gossip, IndirectProbe, Probe, ProbeAck, ProbeNack
from agi.core.dht.types import MemberStatus


class Contradictions(RuleBasedStateMachine):
    """Three nodes on a network that delays, duplicates, reorders and loses messages. No order of events may cause a
    contradiction."""

    NAMES: Sequence[str] = ("a", "b", "c")

    @initialize(seed=st.integers(0, 2**32))
    def begin(self, seed: int) -> None:
        self.now = 0.0
        self.roster = roster(*self.NAMES)
        self.pace = Pace(sync_interval_s=2.0, recovery_s=1.0, suspicion_max_mult=2)
        self.seed = seed
        self.boots = dict.fromkeys(self.NAMES, 0)
        self.cores: dict[str, Membership] = {}
        self.wire: list[tuple[str, str, Message]] = []
        self.seen: dict[tuple[str, str], tuple[int, int, int]] = {}
        self.highest: dict[tuple[str, int], int] = {}
        for name in self.NAMES:
            self.start(name)

    def start(self, name: str) -> None:
        self.boots[name] += 1
        rng = random.Random(f"{self.seed}/{name}/{self.boots[name]}")
        self.cores[name] = Membership(name, self.boots[name], self.roster, self.pace, rng, self.now)
        self.seen = {pair: order for pair, order in self.seen.items() if pair[0] != name}

    def perform(self, name: str, effects: list[Effect]) -> None:
        self.highest[name, self.boots[name]] = self.cores[name].incarnation
        for effect in effects:
            if isinstance(effect, StatusChange):
                assert effect.status is not effect.was
                assert effect.node != name
                assert self.cores[name].status(effect.node) is not None
                continue
            claims = getattr(effect.message, "gossip", None) or getattr(effect.message, "claims", [])
            for told in claims:
                if told.boot == self.boots[told.node]:
                    assert told.incarnation <= self.highest.get((told.node, told.boot), 0), "no node can know that"
            if isinstance(effect.message, Gossip | Probe | ProbeAck | ProbeNack | IndirectProbe):
                assert len(claims) <= CLAIMS_MAX + 2
                assert sum(map(claim_bytes, claims)) <= CLAIMS_BYTES_MAX
            self.wire.append((name, effect.to, effect.message))

    @rule(name=st.sampled_from(NAMES), for_s=st.floats(0.0, 3.0))
    def pass_time(self, name: str, for_s: float) -> None:
        self.now += for_s
        if name in self.cores:
            self.perform(name, self.cores[name].advance(self.now))

    @precondition(lambda self: self.wire)
    @rule(at=st.integers(0, 10**6), keep=st.booleans())
    def deliver(self, at: int, keep: bool) -> None:
        src, dst, message = self.wire[at % len(self.wire)] if keep else self.wire.pop(at % len(self.wire))
        if dst in self.cores:
            self.perform(dst, self.cores[dst].receive(src, message, self.now))

    @precondition(lambda self: self.wire)
    @rule()
    def deliver_all(self) -> None:
        wire = self.wire
        self.wire = []
        for src, dst, message in wire:
            if dst in self.cores:
                self.perform(dst, self.cores[dst].receive(src, message, self.now))

    @rule()
    def lose_all(self) -> None:
        self.wire.clear()

    @rule(name=st.sampled_from(NAMES), seconds=st.floats(0, 20))
    def stall(self, name: str, seconds: float) -> None:
        if name in self.cores:
            self.cores[name].stalled(seconds)
            self.now += seconds

    @rule(name=st.sampled_from(NAMES))
    def kill(self, name: str) -> None:
        self.cores.pop(name, None)

    @rule(name=st.sampled_from(NAMES))
    def leave(self, name: str) -> None:
        if name in self.cores:
            self.perform(name, self.cores[name].leave(self.now))
            del self.cores[name]

    @rule(name=st.sampled_from(NAMES))
    def restart(self, name: str) -> None:
        if name not in self.cores:
            self.start(name)

    @rule(name=st.sampled_from(NAMES), other=st.sampled_from(NAMES), up=st.booleans())
    def link(self, name: str, other: str, up: bool) -> None:
        if name in self.cores and name != other:
            core = self.cores[name]
            self.perform(
                name,
                core.link_up(other, self.boots[other], self.now) if up else core.link_down(other, self.now),
            )

    @invariant()
    def claims_only_grow(self) -> None:
        for name, core in getattr(self, "cores", {}).items():
            for other in self.NAMES:
                held = core.view.get(other)
                order = (held.boot, held.incarnation, int(held.status))
                assert self.seen.get((name, other), (0, 0, 0)) <= order
                self.seen[name, other] = order
            assert core.status(name) is ALIVE, "a node that runs holds itself to be alive"

    @invariant()
    def books_agree(self) -> None:
        for name, core in getattr(self, "cores", {}).items():
            held = [core.view.get(other) for other in self.NAMES]
            counts = {status: sum(c.status is status for c in held) for status in MemberStatus}
            assert counts == core.view.counts
            fresh = RosterView(self.roster)
            for each in held:
                fresh.put(each)
            assert fresh.digest == core.view.digest
            assert set(core.gone) == {c.node for c in held if c.status in (DEAD, LEFT)}
            assert set(core._suspicions) == {c.node for c in held if c.status is SUSPECT and c.node != name}
            assert len(core._rounds) == len(core._probing) <= len(self.NAMES) - 1
            assert len(core.queue) <= len(self.NAMES)
            assert 0 <= core.awareness.score <= self.pace.awareness_max

    def teardown(self) -> None:
        """Once messages arrive again, all running nodes consider each other alive, whatever happened before."""
        if not getattr(self, "cores", None):
            return
        self.wire.clear()
        for name, core in self.cores.items():
            for other in self.NAMES:
                if other != name:
                    live = other in self.cores
                    self.perform(
                        name,
                        core.link_up(other, self.boots[other], self.now) if live else core.link_down(other, self.now),
                    )
        for _ in range(600):
            self.now += 0.1
            for name, core in self.cores.items():
                self.perform(name, core.advance(self.now))
            wire = self.wire
            self.wire = []
            for src, dst, message in wire:
                if dst in self.cores:
                    self.perform(dst, self.cores[dst].receive(src, message, self.now))
            self.claims_only_grow()
        for _name, core in self.cores.items():
            for other in self.NAMES:
                assert (core.status(other) is ALIVE) == (other in self.cores)
        assert len({core.view.digest for core in self.cores.values()}) <= 1


Contradictions.TestCase.settings = settings(max_examples=60, stateful_step_count=40)
TestContradictions: Any = Contradictions.TestCase
