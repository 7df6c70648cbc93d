"""Gives the simulated network a bandwidth, so that large messages take time and compete for it.

Each host has one rate in each direction, and so has each region. The connections that cross such a bottleneck share it
max-min fairly, as TCP does. A connection keeps its order, and reports the progress of a slow message like the native
transport. There is no slow start, and no queue in a switch.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from agi.core.dht.testing.loop import SimLoop
from agi.core.dht.transport.base import PROGRESS_S
from agi.core.dht.transport.memory import _MemoryLink

SMALL_BYTES = 8192
"""A smaller message crosses an idle connection at the full rate, which saves sharing the rates out again."""
_ROUNDING_BYTES = 64


@dataclass(frozen=True, slots=True)
class LinkSpeeds:
    """The rates of a network in bytes per second, and its distances in seconds.

    Attributes:
        host_rates: the rate of each host. The others have `default_rate`.
        host_delays_s: the one-way delay of each host's own link. The others have `default_delay_s`.
        regions: the region of each host. The others are in the region "".
        region_rate, region_delay_s: the rate into and out of each region, and the one-way delay between two.
    """

    default_rate: float
    host_rates: Mapping[str, float] = field(default_factory=dict)
    default_delay_s: float = 0.0
    host_delays_s: Mapping[str, float] = field(default_factory=dict)
    regions: Mapping[str, str] = field(default_factory=dict)
    region_rate: float = math.inf
    region_delay_s: float = 0.0


class _Bottleneck(NamedTuple):
    name: str
    direction: str
    rate: float


@dataclass(slots=True)
class _Transfer:
    left_bytes: float
    delay_s: float
    deliver: Callable[[], None]


@dataclass(slots=True)
class _Flow:
    """One direction of a connection."""

    path: list[_Bottleneck]
    delay_s: float
    queue: deque[_Transfer] = field(default_factory=deque)
    rate: float = 0.0
    reported_at: float = 0.0
    last_arrival: float = 0.0


class Bandwidth:
    """Carries the messages of a simulated network at limited rates.

    Args:
        is_flowing: returns whether bytes can now get from one host into the process of another.

    Attributes:
        sent, received: the bytes of each host so far.
    """

    def __init__(self, loop: SimLoop, speeds: LinkSpeeds, is_flowing: Callable[[str, str], bool]) -> None:
        self._loop = loop
        self._speeds = speeds
        self._is_flowing = is_flowing
        self._flows: dict[_MemoryLink, _Flow] = {}
        self._busy: dict[_MemoryLink, _Flow] = {}
        self._advanced_at = 0.0
        self._generation = 0
        """Counts the changes of the rates, so that a timer can tell that it is outdated."""
        self._is_reporting = False
        self.sent: Counter[str] = Counter()
        self.received: Counter[str] = Counter()

    @property
    def is_idle(self) -> bool:
        return not self._busy

    def carry(self, link: _MemoryLink, size: int, delay_s: float, deliver: Callable[[], None]) -> None:
        """Calls `deliver` once a message has crossed the link. `delay_s` is its delay on a network without limits."""
        flow = self._flows.get(link) or self._add_flow(link)
        now = self._loop.now
        self.sent[link.host] += size
        self.received[link.other.host] += size
        transfer = _Transfer(size, delay_s + flow.delay_s, deliver)
        if flow.queue:
            flow.queue.append(transfer)
        elif size < SMALL_BYTES:
            self._finish(flow, transfer, now + size / min(each.rate for each in flow.path))
        else:
            flow.queue.append(transfer)
            flow.rate = 0.0
            flow.reported_at = now
            self._busy[link] = flow
            self._advance_at(now)
            self._report_later()

    def _add_flow(self, link: _MemoryLink) -> _Flow:
        speeds = self._speeds
        path = []
        delay_s = 0.0
        for host, direction in ((link.host, "out"), (link.other.host, "in")):
            path.append(_Bottleneck(host, direction, speeds.host_rates.get(host, speeds.default_rate)))
            delay_s += speeds.host_delays_s.get(host, speeds.default_delay_s)
        source = speeds.regions.get(link.host, "")
        target = speeds.regions.get(link.other.host, "")
        if source != target:
            path.append(_Bottleneck(f"region {source}", "out", speeds.region_rate))
            path.append(_Bottleneck(f"region {target}", "in", speeds.region_rate))
            delay_s += speeds.region_delay_s
        flow = self._flows[link] = _Flow(path, delay_s)
        return flow

    def _finish(self, flow: _Flow, transfer: _Transfer, sent_at: float) -> None:
        flow.last_arrival = max(flow.last_arrival, sent_at + transfer.delay_s)
        self._loop.at(flow.last_arrival, transfer.deliver)

    def _advance_at(self, when: float) -> None:
        self._generation += 1
        self._loop.at(when, partial(self._advance, self._generation))

    def _advance(self, generation: int) -> None:
        """Moves the bytes since the last call, and shares the rates out among the connections that are still busy."""
        if generation != self._generation:
            return
        now = self._loop.now
        for link, flow in list(self._busy.items()):
            flow.queue[0].left_bytes -= flow.rate * (now - self._advanced_at)
            while flow.queue and (flow.queue[0].left_bytes < _ROUNDING_BYTES or link.other.closed):
                self._finish(flow, flow.queue.popleft(), now)
            if not flow.queue:
                del self._busy[link]
        self._advanced_at = now
        if self._busy:
            self._share_rates()
            self._advance_at(now + min(flow.queue[0].left_bytes / flow.rate for flow in self._busy.values()))

    def _share_rates(self) -> None:
        """Progressive filling: the flows of the narrowest bottleneck get equal shares, and the others the rest."""
        users: defaultdict[_Bottleneck, dict[_MemoryLink, _Flow]] = defaultdict(dict)
        for link, flow in self._busy.items():
            for bottleneck in flow.path:
                users[bottleneck][link] = flow
        unused = {bottleneck: bottleneck.rate for bottleneck in users}
        while users:
            narrowest = min(users, key=lambda bottleneck: unused[bottleneck] / len(users[bottleneck]))
            rate = unused[narrowest] / len(users[narrowest])
            for link, flow in list(users[narrowest].items()):
                flow.rate = rate
                for bottleneck in flow.path:
                    unused[bottleneck] -= rate
                    del users[bottleneck][link]
                    if not users[bottleneck]:
                        del users[bottleneck]

    def _report_later(self) -> None:
        if self._busy and not self._is_reporting:
            self._is_reporting = True
            self._loop.at(self._loop.now + PROGRESS_S, self._report_progress)

    def _report_progress(self) -> None:
        now = self._loop.now
        for link, flow in list(self._busy.items()):
            seconds = now - flow.reported_at
            if seconds > 0.99 * PROGRESS_S:
                flow.reported_at = now
                if not link.closed and self._is_flowing(link.host, link.other.host):
                    self._loop.at(now + flow.delay_s, partial(link.other.note_progress, seconds))
        self._is_reporting = False
        self._report_later()
