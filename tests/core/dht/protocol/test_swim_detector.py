"""One node's failure detector, message by message."""

from __future__ import annotations

import random
from typing import TypeVar

import pytest
from protocol.swim_detector_support import ALIVE, DEAD, LEFT, SUSPECT, roster

from agi.core.dht.protocol.swim.detector import (
    RELAYS_MAX,
    ROUNDS_MAX,
    Effect,
    Membership,
    Pace,
    Roster,
    Send,
    StatusChange,
)
from agi.core.dht.protocol.swim.dissemination import STATE_CLAIMS_MAX
from agi.core.dht.protocol.swim.view import RosterView, disk_tag, newer
from agi.core.dht.protocol.wire.messages import Message
from agi.core.dht.protocol.wire.node_messages import (
    Claim,
    Gossip,
    IndirectProbe,
    Probe,
    ProbeAck,
    ProbeNack,
    ViewDigest,
    ViewState,
)
from agi.core.dht.types import MemberStatus

PACE = Pace(gossip_nodes=0, sync_interval_s=1e9)
"""Only probes: no gossip, and no exchange of whole states."""

M = TypeVar("M", bound=Message)


def claim(node: str, status: MemberStatus, incarnation: int = 0, boot: int = 1, by: str = "", disk: str = "") -> Claim:
    return Claim(node, disk_tag(disk or f"disk of {node}"), boot, incarnation, status, by)


class One:
    """The failure detector of `a`. The test plays all other members. `to` moves the time and keeps the effects."""

    def __init__(self, *others: str, pace: Pace = PACE, boot: int = 1, linked: bool = True) -> None:
        self.now = 0.0
        self.core = Membership("a", boot, roster("a", *others), pace, random.Random(1), 0.0, linked=linked)
        self.sent: list[Send] = []
        self.reports: list[StatusChange] = []
        for other in others:  # `a` knows all members.
            self.hear(other, Gossip([claim(other, ALIVE)]))
        self.sent.clear()

    def keep(self, effects: list[Effect]) -> None:
        for effect in effects:
            (self.sent if isinstance(effect, Send) else self.reports).append(effect)  # type: ignore[arg-type]  # sorted by kind

    def to(self, now: float) -> None:
        """Lets time pass, timer by timer."""
        while self.core.due <= now:
            self.now = max(self.now, self.core.due)
            self.keep(self.core.advance(self.now))
        self.now = now
        self.keep(self.core.advance(now))

    def hear(self, sender: str, message: Message, via: object = None) -> None:
        self.keep(self.core.receive(sender, message, self.now, via))

    def take(self, kind: type[M], to: str | None = None) -> list[tuple[str, M]]:
        """Takes the messages of this kind out of those sent. Returns them as (receiver, message)."""
        found = [
            (send.to, send.message)
            for send in self.sent
            if isinstance(send.message, kind) and (to is None or send.to == to)
        ]
        self.sent = [send for send in self.sent if not isinstance(send.message, kind)]
        return found

    def next_probe(self, answer: bool = True, to: str | None = None) -> tuple[str, Probe]:
        """The next probe, or the next one of a given member. The probes before it are answered."""
        for _ in range(1000):
            self.to(self.core.due)
            for target, probe in self.take(Probe):
                wanted = to is None or target == to
                if answer or not wanted:
                    self.ack(target, probe)
                if wanted:
                    return target, probe
        raise AssertionError("no probe")

    def ack(self, target: str, probe: Probe, incarnation: int | None = None, boot: int = 1) -> None:
        """Answers as the target would, which refutes an accusation."""
        mine = max((c.incarnation + (c.status is not ALIVE) for c in probe.gossip if c.node == target), default=0)
        known = self.core.view.get(target).incarnation
        told = max(mine, known) if incarnation is None else incarnation
        self.hear(target, ProbeAck(probe.seq, boot, told))

    def suspect(self, target: str) -> None:
        """Leaves probes of this member unanswered until it is suspected."""
        for _ in range(PACE.failure_threshold):
            self.next_probe(answer=False, to=target)
        while self.core.status(target) is ALIVE:
            self.to(self.core.due)
            for other, probe in self.take(Probe):
                if other != target:
                    self.ack(other, probe)


# --- rounds


def test_each_member_is_probed_once_per_shuffled_round() -> None:
    one = One(*"bcdefgh")
    rounds = [[one.next_probe()[0] for _ in range(7)] for _ in range(6)]
    assert all(sorted(each) == list("bcdefgh") for each in rounds), "a member was probed twice in one round"
    assert len({tuple(each) for each in rounds}) > 1, "the rounds are not shuffled"
    started = one.now
    for _ in range(10):
        one.next_probe()
    assert one.now - started == pytest.approx(10 * PACE.heartbeat_s)


def test_timely_ack_ends_the_probe_round() -> None:
    one = One("b", "c")
    one.next_probe()
    one.to(one.now + PACE.heartbeat_s * 0.99)
    assert one.take(IndirectProbe) == []
    assert one.core.failed_probes == 0


def test_an_answered_probe_cancels_its_timer() -> None:
    one = One("b", "c")
    one.next_probe()
    assert one.core.due == pytest.approx(one.now + PACE.heartbeat_s)
    one.next_probe(answer=False)
    assert one.core.due == pytest.approx(one.now + PACE.probe_timeout_s)


def test_missing_ack_triggers_indirect_probes_and_one_success_suffices() -> None:
    one = One(*"bcdef")
    target, probe = one.next_probe(answer=False)
    one.to(one.now + PACE.probe_timeout_s * 0.99)
    assert one.take(IndirectProbe) == []
    one.to(one.now + PACE.probe_timeout_s * 0.02)
    asked = one.take(IndirectProbe)
    assert len({helper for helper, _ in asked}) == PACE.indirect_probes
    assert all(message.target == target != helper and message.seq == probe.seq for helper, message in asked)
    one.hear(asked[0][0], ProbeAck(probe.seq, 1, 0))
    one.to(one.now + 0.29)
    assert one.core.failed_probes == 0
    assert one.core.status(target) is ALIVE


def test_an_ack_from_an_unrelated_member_is_ignored() -> None:
    one = One(*"bcdef")
    target, probe = one.next_probe(answer=False)
    stranger = next(name for name in "bcdef" if name != target)
    one.hear(stranger, ProbeAck(probe.seq, 1, 0))
    one.hear(target, ProbeAck(probe.seq + 1000, 1, 0))
    one.to(one.now + PACE.heartbeat_s + 0.01)
    assert one.core.failed_probes == 1


def test_a_late_direct_answer_counts_until_the_round_is_over() -> None:
    one = One(*"bcd")
    target, probe = one.next_probe(answer=False)
    one.to(one.now + PACE.heartbeat_s * 0.9)
    one.ack(target, probe)
    one.to(one.now + 0.1)
    assert one.core.failed_probes == 0


@pytest.mark.parametrize("threshold", [1, 2, 3])
def test_member_is_suspected_after_consecutive_failed_probes(threshold: int) -> None:
    one = One(*"bcdefgh", pace=Pace(gossip_nodes=0, failure_threshold=threshold, awareness_max=0))
    for _ in range(threshold - 1):
        one.next_probe(answer=False, to="b")
    one.next_probe(answer=True, to="b")  # The failures were not in a row.
    assert one.core.status("b") is ALIVE
    began = None
    for _ in range(threshold):
        assert one.core.status("b") is ALIVE
        one.next_probe(answer=False, to="b")
        began = began or one.now
    one.to(one.now + PACE.heartbeat_s + 0.01)
    assert one.core.status("b") is SUSPECT
    assert one.reports == [StatusChange("b", SUSPECT, ALIVE)]
    assert one.core.suspicions == 1
    # It is probed again before its next turn, which comes only after 3.5 s.
    assert one.now - began < threshold * (PACE.heartbeat_s + PACE.probe_timeout_s) + 0.1


def test_dead_members_are_probed_once_per_recovery_interval() -> None:
    one = One(*"bcde", pace=Pace(gossip_nodes=0, recovery_s=4.0, sync_interval_s=1e9))
    one.hear("b", Gossip([claim("c", DEAD), claim("d", DEAD)]))
    one.to(4.0)
    one.take(Probe)
    one.to(20.0)
    probed = [target for target, _ in one.take(Probe)]
    assert probed.count("c") == 4 == probed.count("d")


def test_rounds_in_flight_are_bounded() -> None:
    names = [f"m{i:03}" for i in range(300)]
    one = One(*names, linked=False)
    for name in names:
        one.keep(one.core.link_up(name, 1, one.now))
    for name in names[:-1]:
        one.keep(one.core.link_down(name, one.now))
    one.to(one.now)
    assert len(one.core._rounds) <= ROUNDS_MAX
    for _ in range(10):
        one.to(one.now + 0.2)
        assert len(one.core._rounds) <= ROUNDS_MAX
    assert one.core.probes > 2 * ROUNDS_MAX


# --- helping


def test_a_helper_relays_a_probe_and_its_answer() -> None:
    one = One("b", "c")
    one.hear("b", IndirectProbe(77, "c"), via="the link")
    ((target, probe),) = one.take(Probe)
    assert target == "c"
    one.hear("c", ProbeAck(probe.seq, 1, 5))
    (sent,) = [send for send in one.sent if isinstance(send.message, ProbeAck)]
    assert (sent.to, sent.via) == ("b", "the link")
    assert (sent.message.seq, sent.message.incarnation) == (77, 5)
    one.to(one.now + 1)
    assert one.take(ProbeNack) == []


def test_helper_without_a_reply_sends_a_timely_nack() -> None:
    one = One("b", "c")
    one.hear("b", IndirectProbe(77, "c"), via="the link")
    one.to(one.now + PACE.probe_timeout_s)
    ((receiver, nack),) = one.take(ProbeNack)
    assert (receiver, nack.seq) == ("b", 77)


def test_helper_without_a_link_sends_a_nack_immediately() -> None:
    one = One("b", "c", linked=False)
    one.keep(one.core.link_up("b", 1, 0.0))
    one.hear("b", IndirectProbe(77, "c"))
    assert [nack.seq for _, nack in one.take(ProbeNack)] == [77]
    assert one.take(Probe) == []


def test_a_node_that_is_asked_about_itself_answers_itself() -> None:
    one = One("b", "c")
    one.hear("b", IndirectProbe(77, "a"))
    assert [(ack.seq, ack.boot) for _, ack in one.take(ProbeAck)] == [(77, 1)]


def test_probes_for_others_are_bounded() -> None:
    one = One("b", "c")
    for seq in range(RELAYS_MAX + 10):
        one.hear("b", IndirectProbe(seq, "c"))
    assert len(one.take(Probe)) == RELAYS_MAX
    assert len(one.take(ProbeNack)) == 10
    one.to(one.now + 1)
    assert one.core._relays == {}


# --- links


def test_broken_link_triggers_indirect_probes_but_is_no_proof_of_failure() -> None:
    one = One(*"bcde", linked=False)
    for name in "bcde":
        one.keep(one.core.link_up(name, 1, 0.0))
    one.to(0.0)
    one.take(Probe)
    one.keep(one.core.link_down("b", 0.0))
    one.to(0.0)
    asked = one.take(IndirectProbe)
    assert sorted(helper for helper, _ in asked) == ["c", "d", "e"]
    assert one.take(Probe, "b") == []
    one.hear("c", ProbeAck(asked[0][1].seq, 1, 0))
    assert one.core.failed_probes == 0
    for _ in range(40):  # Helpers always reach it, so it stays alive although this node never does.
        one.to(one.now + 0.5)
        for _, message in one.take(IndirectProbe)[:1]:
            one.hear(_, ProbeAck(message.seq, 1, 0))
        for target, probe in one.take(Probe):
            one.ack(target, probe)
    assert one.core.status("b") is ALIVE
    assert one.reports == []


def test_member_unreachable_by_helpers_too_is_suspected_early_but_not_declared_dead() -> None:
    one = One(*"bcde", linked=False)
    for name in "bcde":
        one.keep(one.core.link_up(name, 1, 0.0))
    one.keep(one.core.link_down("b", 0.0))
    while one.core.status("b") is ALIVE:
        one.to(one.core.due)
        for helper, message in one.take(IndirectProbe):
            one.hear(helper, ProbeNack(message.seq))
        for target, probe in one.take(Probe):
            one.ack(target, probe)
    assert one.now < 2 * PACE.probe_timeout_s
    assert one.core.awareness.score == 0, "helpers that answered are no sign of a fault here"
    began = one.now
    while one.core.status("b") is SUSPECT:
        one.to(one.core.due)
        for target, probe in one.take(Probe):
            one.ack(target, probe)
    assert one.now - began == pytest.approx(24 * PACE.heartbeat_s), "without confirmations, the longest timeout applies"


def test_new_link_triggers_an_immediate_probe_and_view_sync() -> None:
    one = One("b", "c", linked=False)
    one.hear("c", Gossip([claim("b", DEAD)]))
    one.keep(one.core.link_up("b", 1, 0.0))
    one.to(0.0)
    ((target, probe),) = one.take(Probe)
    assert target == "b"
    assert probe.gossip[0] == claim("b", DEAD)
    assert [to for to, _ in one.take(ViewDigest)] == ["b"]
    one.ack("b", probe)
    assert one.core.status("b") is ALIVE
    assert one.core.false_deaths == 1


def test_a_restart_is_known_from_the_hello_of_its_link() -> None:
    one = One("b", "c", linked=False)
    one.hear("c", Gossip([claim("b", DEAD, 7)]))
    one.keep(one.core.link_up("b", 2, 0.0))
    assert one.core.status("b") is ALIVE
    assert one.core.false_deaths == 0
    assert one.reports[-1] == StatusChange("b", ALIVE, DEAD)


# --- suspicion, refutation, death


def test_confirmations_shorten_the_time_until_a_suspect_is_dead() -> None:
    for accusers, longest in (((), 12.0), (("c",), 5.8), (("c", "d"), 2.0), (("c", "d", "e", "f"), 2.0)):
        one = One(*"bcdefgh", pace=Pace(gossip_nodes=0))
        one.hear("h", Gossip([claim("b", SUSPECT, by="h")]))
        began = one.now
        for accuser in accusers:
            one.hear("h", Gossip([claim("b", SUSPECT, by=accuser)]))
        while one.core.status("b") is SUSPECT:
            one.to(one.core.due)
            for target, probe in one.take(Probe):
                if target != "b":
                    one.ack(target, probe)
        assert one.core.status("b") is DEAD
        assert one.now - began < longest + 0.3
        assert one.now - began > 1.9


def test_the_accused_member_learns_of_it_with_the_probe_and_its_reply_clears_it() -> None:
    one = One(*"bcd")
    one.suspect("b")
    _, probe = one.next_probe(answer=False, to="b")
    assert probe.gossip[0] == claim("b", SUSPECT, by="a")
    one.ack("b", probe)
    assert one.core.status("b") is ALIVE
    assert one.core.view.get("b").incarnation == 1
    assert one.reports == [StatusChange("b", SUSPECT, ALIVE), StatusChange("b", ALIVE, SUSPECT)]


def test_everything_sent_to_the_accused_carries_the_accusation() -> None:
    one = One(*"bcd")
    one.hear("c", Gossip([claim("b", DEAD)]))
    accusation = claim("b", DEAD)
    one.hear("b", Probe(5, 1, 0))
    assert one.take(ProbeAck)[0][1].gossip[0] == accusation
    one.hear("b", IndirectProbe(6, "nobody"))
    assert one.take(ProbeNack)[0][1].gossip[0] == accusation


def test_a_helper_receives_the_claim_that_the_member_should_refute() -> None:
    one = One(*"bcd")
    one.suspect("b")
    one.take(IndirectProbe)
    one.next_probe(answer=False, to="b")
    one.to(one.now + PACE.probe_timeout_s + 0.01)
    assert all(claim("b", SUSPECT, by="a") in message.gossip for _, message in one.take(IndirectProbe))


@pytest.mark.parametrize("status", [SUSPECT, DEAD, LEFT])
def test_an_accused_node_refutes_with_a_higher_incarnation(status: MemberStatus) -> None:
    one = One(*"bcd", pace=Pace())
    one.hear("b", Probe(5, 1, 0, [claim("a", status, 4, by="c")]))
    ((_, ack),) = one.take(ProbeAck)
    assert (ack.boot, ack.incarnation) == (1, 5)
    assert one.core.refutations == 1
    assert one.core.awareness.score == 1
    assert claim("a", ALIVE, 5) in ack.gossip
    one.hear("b", Gossip([claim("a", status, 4, by="d"), claim("a", DEAD, 3), claim("a", DEAD, 9, boot=0)]))
    assert one.core.incarnation == 5, "what is refuted already is no accusation"
    assert one.core.refutations == 1, "what is refuted already is no accusation"
    assert one.reports == [], "a node does not report on itself"


def test_claims_about_a_later_boot_of_this_node_are_ignored() -> None:
    one = One("b")
    one.hear("b", Gossip([claim("a", DEAD, 0, boot=2)]))
    assert one.core.incarnation == 0


def test_incarnation_ordering() -> None:
    one = One(*"bcd")
    one.hear("c", Gossip([claim("b", DEAD, 5)]))
    for old in (claim("b", ALIVE, 5), claim("b", ALIVE, 4), claim("b", SUSPECT, 5), claim("b", ALIVE, 99, boot=0)):
        one.hear("c", Gossip([old]))
        one.hear("b", Probe(1, old.boot, old.incarnation))
        one.hear("c", ViewState([old]))
        assert one.core.status("b") is DEAD
    one.hear("c", Gossip([claim("b", ALIVE, 6)]))
    assert one.core.status("b") is ALIVE
    assert one.core.false_deaths == 1
    for old in (claim("b", DEAD, 5), claim("b", SUSPECT, 5, by="c"), claim("b", LEFT, 5), claim("b", DEAD, 9, boot=0)):
        one.hear("c", Gossip([old]))
        one.hear("c", ViewState([old]))
        assert one.core.status("b") is ALIVE
    one.hear("c", Gossip([claim("b", ALIVE, 0, boot=2)]))
    one.hear("c", Gossip([claim("b", DEAD, 6)]))
    assert one.core.status("b") is ALIVE, "a restart overrides all that was said before"


def test_a_death_in_a_full_view_is_verified_by_a_probe() -> None:
    for answers in (True, False):
        one = One(*"bcd")
        one.hear("c", ViewState([claim("b", DEAD)]))
        assert one.core.status("b") is ALIVE
        assert one.reports == []
        one.to(one.now)
        ((target, probe),) = one.take(Probe)
        assert target == "b", "it should refute that"
        assert probe.gossip[0] == claim("b", DEAD), "it should refute that"
        if answers:
            one.ack("b", probe)
        one.to(one.now + PACE.heartbeat_s + 0.01)
        assert one.core.status("b") is (ALIVE if answers else DEAD)
    one = One(*"bcd")
    one.hear("c", ViewState([claim("b", DEAD, 1), claim("d", LEFT)]))
    assert one.core.status("b") is DEAD, "of that incarnation this node knew nothing"
    assert one.core.status("d") is LEFT, "the member announced that itself"


def test_a_death_by_gossip_counts_immediately() -> None:
    one = One(*"bcd")
    one.hear("c", Gossip([claim("b", DEAD)]))
    assert one.reports == [StatusChange("b", DEAD, ALIVE)]


def test_gossip_without_recipients_waits_for_a_link() -> None:
    one = One("b", "c", pace=Pace(sync_interval_s=1e9), linked=False)
    one.to(0.0)
    due = []
    while one.now < 5.0:
        one.to(one.core.due)
        due.append(one.now)
    assert len(due) < 60, "it wakes for its heartbeats and their rounds, not for news every 0.1 s"
    assert len(one.core.queue) == 3
    one.keep(one.core.link_up("b", 1, one.now))
    one.to(one.now)
    assert [to for to, _ in one.take(Gossip)] == ["b"]


# --- local health


def test_a_node_that_gets_no_replies_slows_down() -> None:
    one = One("b", "c", pace=Pace(gossip_nodes=0, awareness_max=8))
    one.to(60.0)
    assert one.core.awareness.score > 3
    began = one.now
    probes = one.core.probes
    one.to(began + 20)
    assert one.core.probes - probes < 20


def test_stalled_time_does_not_count() -> None:
    one = One(*"bcd")
    target, probe = one.next_probe(answer=False)
    one.hear("c", Gossip([claim("d", SUSPECT, by="c")]))
    one.core.stalled(100.0)
    one.now += 100.0
    one.to(one.now)
    assert one.core.status("d") is SUSPECT
    assert one.core.failed_probes == 0
    assert one.core.awareness.score == 1
    one.ack(target, probe)
    one.hear("c", Gossip([claim("d", ALIVE, 1)]))
    one.to(one.now + 0.1)
    assert all(report.status is not DEAD for report in one.reports)


# --- leaving, other members


def test_a_leaving_node_announces_it_and_stops_accusing_peers() -> None:
    one = One(*"bcde")
    one.keep(one.core.leave(one.now))
    told = one.take(Gossip)
    assert sorted(to for to, _ in told) == list("bcde")
    assert all(message.claims == [claim("a", LEFT)] for _, message in told)
    one.to(one.now + 100)
    assert one.take(Probe) == []
    assert one.reports == []
    for told in (claim("a", LEFT), claim("a", SUSPECT, 3), claim("a", DEAD, 3)):
        one.hear("b", Probe(3, 1, 0, [told]))
        assert [ack.incarnation for _, ack in one.take(ProbeAck)] == [0], "it does not refute that it goes"


def test_member_that_left_is_not_suspected_and_returns_on_restart() -> None:
    one = One(*"bcde")
    one.hear("b", Gossip([claim("b", LEFT)]))
    assert one.reports == [StatusChange("b", LEFT, ALIVE)]
    for _ in range(100):
        one.to(one.now + 0.5)
        for target, probe in one.take(Probe):
            assert target != "b" or probe.gossip[0].status is LEFT
            if target != "b":
                one.ack(target, probe)
    assert one.reports == [StatusChange("b", LEFT, ALIVE)]
    one.hear("b", Probe(1, 2, 0))
    assert one.reports[-1] == StatusChange("b", ALIVE, LEFT)


def test_membership_change_keeps_known_statuses_but_resets_a_replaced_disk() -> None:
    one = One(*"bcde")
    one.hear("b", Gossip([claim("c", DEAD, 3), claim("d", SUSPECT, 2, by="b"), claim("e", DEAD, 3)]))
    fresh = Roster([(n, f"disk of {n}") for n in "abc"] + [("e", "another disk"), ("f", "disk of f")])
    one.reports.clear()
    one.keep(one.core.set_members(fresh, one.now))
    assert [one.core.status(name) for name in "bcef"] == [ALIVE, DEAD, ALIVE, ALIVE]
    assert sum(one.core.view.counts.values()) == 5
    one.hear("b", Gossip([claim("e", DEAD, 99, boot=50)]))
    assert one.core.status("e") is ALIVE, "that was said of the old disk"
    one.hear("d", Probe(1, 1, 0))
    assert one.take(ProbeAck) == [], "a former member is not heard"
    probed = {one.next_probe()[0] for _ in range(12)}
    assert probed >= {"b", "e", "f"}
    assert "d" not in probed
    one.to(one.now + 100)
    assert all(report.node != "d" for report in one.reports)


def test_a_non_member_suspects_no_peer() -> None:
    one = One(*"bcd")
    one.keep(one.core.set_members(roster(*"bcd"), one.now))
    one.to(one.now + 50)
    assert one.take(Probe) == []
    assert one.reports == []
    one.keep(one.core.set_members(roster(*"abcd"), one.now))
    one.next_probe()


def test_claims_from_and_about_non_members_are_ignored() -> None:
    one = One("b")
    one.hear("z", Probe(1, 1, 0, [claim("b", DEAD)]))
    one.hear("b", Gossip([claim("z", DEAD), claim("b", SUSPECT, by="z")]))
    assert one.sent == []
    assert one.core.status("b") is SUSPECT


# --- full view exchange


def test_equal_views_exchange_only_a_digest_and_differing_views_their_state() -> None:
    one = One(*"bcd")
    other = One(*"bcd")
    one.hear("b", ViewDigest(other.core.view.digest))
    assert one.sent == []
    other.hear("c", Gossip([claim("c", SUSPECT, 3, by="d")]))
    one.hear("b", ViewDigest(other.core.view.digest), via="the link")
    (sent,) = one.sent
    assert isinstance(sent.message, ViewState)
    assert sent.message.answer
    assert sent.via == "the link"
    assert {c.node for c in sent.message.claims} == set("abcd")


def test_large_view_state_is_sent_in_parts_and_requested_once() -> None:
    names = [f"m{i:04}" for i in range(3 * STATE_CLAIMS_MAX)]
    one = One(*names)
    one.hear(names[0], ViewDigest(0))
    states = [message for _, message in one.take(ViewState)]
    assert len(states) == 4
    assert all(len(state.claims) <= STATE_CLAIMS_MAX for state in states)
    assert [state.answer for state in states] == [False, False, False, True]


def test_a_view_is_a_maximum_whose_hash_is_order_independent() -> None:
    told = [
        claim("b", status, incarnation, boot) for boot in (1, 2) for incarnation in (0, 1) for status in MemberStatus
    ]
    digests = set()
    for seed in range(20):
        view = RosterView(roster("a", "b", "c"))
        for each in random.Random(seed).sample(told, len(told)):
            if newer(each, view.get("b")):
                view.put(each)
        assert view.get("b") == told[-1]
        digests.add(view.digest)
        assert view.counts == {ALIVE: 2, SUSPECT: 0, DEAD: 0, LEFT: 1}
    assert len(digests) == 1
    assert digests != {RosterView(roster("a", "b", "c")).digest}
