"""Measures failure detection in very large clusters, in virtual time: detection time, gossip, traffic and stalls.

It runs the production state machines (protocol/swim/detector.py) without links. Real nodes notice a broken link, and so
detect a failure faster. No message is lost, and each takes 0.2 to 2 ms.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, replace
from itertools import chain

from agi.core.dht.protocol.latency import quantile
from agi.core.dht.protocol.swim.detector import Pace, StatusChange
from agi.core.dht.protocol.swim.suspicion import bounds
from agi.core.dht.types import MemberStatus
from lab.scale.detector import MemberNet

WARM_S = 5.0
PEACE_S = 30.0
DETECT_S_MAX = 120.0
NEWS_S_MAX = 60.0
"""In virtual seconds: the warm-up, the steady-state measurement, and the timeouts for detection and for gossip."""
DEATHS_MIN = 5
DEATHS_MAX = 20
DEATHS_MEMBERS = 10_000
"""The number of members killed, one at a time, is DEATHS_MEMBERS / size, clamped to the minimum and maximum."""
LEAVES = 3
CURVE = 40
"""Number of steps in the curve that shows how the report of a failure spreads."""
STALLED_SHARE = 0.05
STALLS_S = ((0.5, 1.0), (0.5, 2.0), (0.5, 4.0), (0.5, 8.0))
"""The tested ranges of stall durations, as (minimum, maximum)."""
STALLS_MEMBERS_MAX = 100
"""All stall durations are tested up to this size. Above it only the last is, because each takes minutes."""
RUN_S = (0.1, 1.0)
"""Minimum and maximum time that a member runs between stalls."""
STALLED_S_MIN = 15.0
STALLED_S_MAX = 300.0
STALLED_MEMBER_S = 30_000
"""The measurement lasts STALLED_MEMBER_S / size virtual seconds, clamped to the minimum and maximum."""


@dataclass(slots=True)
class Detection:
    """Results for failure detection, gossip and traffic. Times are in virtual seconds, and p50 and p99 are over all
    (failure, member) pairs.

    Attributes:
        deaths: number of members that were killed and restarted, one at a time.
        expected_s: the detection time documented for the settings (HealthConfig).
        first_s: median time until the first other member detects a failure.
        p50_s, p99_s: time until a member knows of a failure.
        all_s: worst-case time until the last member knows of it.
        known_s: [CURVE + 1] times by which 0, 1 / CURVE, ... 1 of the members know of it.
        news_p50_s, news_p99_s, news_all_s: the same for a restart, which only the restarted member announces.
        leave_all_s: median time until all members know of a leave, which the leaving member announces to a few.
        messages, bytes: per member per second, in the steady state.
        death_messages, death_bytes: extra traffic per member caused by one failure, until all know of it.
        largest_bytes: size of the largest message.
    """

    deaths: int
    expected_s: float
    first_s: float
    p50_s: float
    p99_s: float
    all_s: float
    known_s: list[float]
    news_p50_s: float
    news_p99_s: float
    news_all_s: float
    leave_all_s: float
    messages: float
    bytes: float
    death_messages: float
    death_bytes: float
    largest_bytes: int


@dataclass(slots=True)
class Stalls:
    """Results for members that stall repeatedly, and so may be falsely declared dead.

    Attributes:
        still_s: minimum and maximum duration of a stall.
        lifeguard: whether the detector uses Lifeguard (local health awareness, dynamic suspicion timeouts and detection
            of its own stalls) or plain SWIM.
        stalled: number of members that stall.
        seconds: virtual duration of the measurement.
        false_sound: number of times a healthy member was declared dead. Each incarnation counts once, however many
            members declared it dead.
        false_stalled: the same for stalling members.
        messages, bytes: per member per second during the measurement.
    """

    still_s: tuple[float, float]
    lifeguard: bool
    stalled: int
    seconds: float
    false_sound: int
    false_stalled: int
    messages: float
    bytes: float

    def rates(self, members: int) -> tuple[float, float]:
        """Returns the false positives per member-hour, as (healthy, stalling)."""
        hours = self.seconds / 3600
        return self.false_sound / hours / (members - self.stalled), self.false_stalled / hours / self.stalled


class _Watch:
    """Aggregates the status changes of all members, because storing them would take more memory than the members do."""

    def __init__(self) -> None:
        self.net: MemberNet | None = None
        """The network whose false deaths are counted."""
        self.deaths: set[tuple[str, int]] = set()
        self._member = ""
        self._status = MemberStatus.DEAD
        self._since = 0.0
        self._heard: dict[str, float] = {}

    def expect(self, now: float, member: str, status: MemberStatus) -> None:
        """From now on, measures when members learn of this status of this member."""
        self._member = member
        self._status = status
        self._since = now
        self._heard = {}

    @property
    def count(self) -> int:
        return len(self._heard)

    @property
    def times(self) -> list[float]:
        """Returns, for each member that has learned the status, the seconds since `expect`, in ascending order."""
        return list(self._heard.values())

    def __call__(self, now: float, where: str, what: StatusChange) -> None:
        if what.node == self._member and what.status is self._status:
            self._heard.setdefault(where, now - self._since)
        if what.status is MemberStatus.DEAD and self.net is not None:
            self.deaths.add((what.node, self.net.members[where].view.get(what.node).incarnation))


def expected_s(members: int, pace: Pace) -> float:
    """Returns the expected detection time: the failed probe rounds plus the minimum suspicion timeout."""
    least_s, _ = bounds(members, pace.heartbeat_s, pace.suspicion_mult, pace.suspicion_max_mult)
    return pace.failure_threshold * pace.heartbeat_s + least_s


def measure_detection(members: int, pace: Pace, seed: int) -> Detection:
    """Kills members one after the other, and restarts them."""
    watch = _Watch()
    net = MemberNet(members, seed=seed, pace=pace, watch=watch)
    net.run(WARM_S)
    messages = net.messages
    size = net.bytes
    net.run(PEACE_S)
    messages_s = (net.messages - messages) / PEACE_S
    bytes_s = (net.bytes - size) / PEACE_S
    others = members - 1

    def all_heard(member: str, status: MemberStatus, within_s: float) -> list[float]:
        watch.expect(net.now, member, status)
        {MemberStatus.DEAD: net.kill, MemberStatus.LEFT: net.leave, MemberStatus.ALIVE: net.restart}[status](member)
        net.run_until(lambda: watch.count == others, within_s=within_s)
        return watch.times

    deaths: list[list[float]] = []
    news: list[list[float]] = []
    death_messages = death_bytes = 0.0
    for number in range(min(DEATHS_MAX, max(DEATHS_MIN, DEATHS_MEMBERS // members))):
        victim = net.names[(1 + number) % members]
        messages = net.messages
        size = net.bytes
        began = net.now
        deaths.append(all_heard(victim, MemberStatus.DEAD, DETECT_S_MAX))
        took_s = net.now - began
        death_messages += net.messages - messages - messages_s * took_s
        death_bytes += net.bytes - size - bytes_s * took_s
        news.append(all_heard(victim, MemberStatus.ALIVE, NEWS_S_MAX))
    leaves = []
    for number in range(LEAVES):
        leaver = net.names[number % members]
        leaves.append(all_heard(leaver, MemberStatus.LEFT, NEWS_S_MAX)[-1])
        all_heard(leaver, MemberStatus.ALIVE, NEWS_S_MAX)
    known = sorted(chain.from_iterable(deaths))
    heard = sorted(chain.from_iterable(news))
    return Detection(
        deaths=len(deaths),
        expected_s=expected_s(members, pace),
        first_s=quantile(sorted(times[0] for times in deaths), 0.5),
        p50_s=quantile(known, 0.5),
        p99_s=quantile(known, 0.99),
        all_s=known[-1],
        known_s=[quantile(known, step / CURVE) for step in range(CURVE + 1)],
        news_p50_s=quantile(heard, 0.5),
        news_p99_s=quantile(heard, 0.99),
        news_all_s=heard[-1],
        leave_all_s=quantile(sorted(leaves), 0.5),
        messages=messages_s / members,
        bytes=bytes_s / members,
        death_messages=death_messages / len(deaths) / members,
        death_bytes=death_bytes / len(deaths) / members,
        largest_bytes=net.largest,
    )


def stalls_of(members: int) -> tuple[tuple[float, float], ...]:
    """Returns the stall durations to test in a cluster of this size."""
    return STALLS_S if members <= STALLS_MEMBERS_MAX else STALLS_S[-1:]


def measure_stalls(members: int, pace: Pace, seed: int, still_s: tuple[float, float], *, lifeguard: bool) -> Stalls:
    """Repeatedly stalls 5% of the members (at least one). The stall times are the same for both detectors."""
    watch = _Watch()
    net = MemberNet(
        members,
        seed=seed,
        pace=pace if lifeguard else without_lifeguard(pace),
        watch=watch,
        notice_stalls=lifeguard,
    )
    net.run(WARM_S)
    rng = random.Random(f"stalls/{seed}")
    stalled = rng.sample(net.names, max(1, round(STALLED_SHARE * members)))
    draws = {name: random.Random(f"stalls/{seed}/{name}") for name in stalled}

    def pause(name: str) -> None:
        net.pause(name)
        net.at(draws[name].uniform(*still_s), resume, name)

    def resume(name: str) -> None:
        net.resume(name)
        net.at(draws[name].uniform(*RUN_S), pause, name)

    for name in stalled:
        net.at(draws[name].uniform(0, still_s[1]), pause, name)
    seconds = min(STALLED_S_MAX, max(STALLED_S_MIN, STALLED_MEMBER_S / members))
    watch.net = net
    messages = net.messages
    size = net.bytes
    net.run(seconds)
    own = set(stalled)
    return Stalls(
        still_s=still_s,
        lifeguard=lifeguard,
        stalled=len(stalled),
        seconds=seconds,
        false_sound=sum(name not in own for name, _ in watch.deaths),
        false_stalled=sum(name in own for name, _ in watch.deaths),
        messages=(net.messages - messages) / seconds / members,
        bytes=(net.bytes - size) / seconds / members,
    )


def without_lifeguard(pace: Pace) -> Pace:
    """Returns the settings for plain SWIM: no local health awareness, a fixed suspicion timeout, and suspicion after
    one failed round."""
    return replace(pace, awareness_max=0, suspicion_max_mult=1, failure_threshold=1)
