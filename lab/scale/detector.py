"""A discrete-event simulator for the failure detector alone, without an event loop, links or nodes.

It covers what the cluster simulation cannot: thousands of members, hours of virtual time, and control over individual
messages.

    net = MemberNet(5, seed=1)
    net.run(2.0)
    net.kill("m0003")
    net.run_until(lambda: net.all_hold("m0003", MemberStatus.DEAD), within_s=30)
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable
from functools import partial
from heapq import heappop, heappush

from agi.core.dht.protocol.swim.detector import Effect, Membership, Pace, Roster, Send, StatusChange
from agi.core.dht.protocol.wire.messages import Message
from agi.core.dht.transport.codec import encode
from agi.core.dht.types import MemberStatus

STALL_S = 0.1
"""A process notices a stall of at least this length. The real limit is in gossip.py."""

Watch = Callable[[float, str, StatusChange], None]


class MemberNet:
    """Members m0000, m0001 and so on, and the network between them.

    Args:
        count: number of members.
        boot: their boot counter. With 0 all members have known each other for long.
        links: whether members learn of a broken link, as with real links. Otherwise messages are only lost.
        loss: the chance that a message is lost.
        delay_s: least and greatest delay of a message, drawn uniformly.
        notice_stalls: whether a paused member notices the pause afterwards.

    Attributes:
        now: virtual seconds.
        members: the failure detector of each member that runs or is paused.
        reports: (time, where, what) of every change of a state, unless `watch` takes them.
        messages, bytes, largest: number and total size of messages sent, and the size of the largest.
    """

    def __init__(
        self,
        count: int,
        *,
        seed: int,
        pace: Pace | None = None,
        boot: int = 0,
        links: bool = False,
        loss: float = 0.0,
        delay_s: tuple[float, float] = (0.0002, 0.002),
        notice_stalls: bool = True,
        watch: Watch | None = None,
    ) -> None:
        self.now = 0.0
        self.pace = pace or Pace()
        self.loss = loss
        self.delay_s = delay_s
        self.names = [f"m{number:04d}" for number in range(count)]
        self.roster = Roster((name, f"disk of {name}") for name in self.names)
        self.members: dict[str, Membership] = {}
        self.reports: list[tuple[float, str, StatusChange]] = []
        self.messages = self.bytes = self.largest = 0
        self.dropped: Callable[[str, str, Message], bool] = lambda src, dst, message: False
        """A custom predicate for dropping messages."""
        self._rng = random.Random(f"net/{seed}")
        self._seed = seed
        self._links = links
        self._notice_stalls = notice_stalls
        self._watch = watch or (lambda now, where, what: self.reports.append((now, where, what)))
        self._boots = dict.fromkeys(self.names, boot)
        self._queue: list[tuple[float, int, Callable[..., None], tuple[object, ...]]] = []
        self._count = 0
        self._changed = False
        self._wakes: dict[str, float] = {}
        self._paused: dict[str, float] = {}
        self._inbox: dict[str, list[Callable[[], None]]] = {}
        self._group: dict[str, int] = {}
        for name in self.names:
            self._start(name)

    # --- time

    def run(self, for_s: float) -> None:
        """Advances virtual time by `for_s`."""
        self._run(self.now + for_s, None)

    def run_until(self, condition: Callable[[], bool], *, within_s: float) -> float:
        """Lets time pass until the condition holds, and returns how long that took. Raises TimeoutError.

        The condition is checked at the start, and whenever a state has changed.
        """
        started = self.now
        if not self._run(started + within_s, condition):
            raise TimeoutError(f"not within {within_s:g} s")
        return self.now - started

    def _run(self, until: float, condition: Callable[[], bool] | None) -> bool:
        queue = self._queue
        if condition is not None and condition():
            return True
        while queue and queue[0][0] <= until:
            self.now, _, action, arguments = heappop(queue)
            self._changed = False
            action(*arguments)
            if self._changed and condition is not None and condition():
                return True
        self.now = until
        return False

    def at(self, delay_s: float, action: Callable[..., None], *arguments: object) -> None:
        """Calls the action after this time."""
        self._count += 1
        heappush(self._queue, (self.now + delay_s, self._count, action, arguments))

    # --- faults

    def kill(self, name: str) -> None:
        """Kills a member without notifying the others."""
        del self.members[name]
        self._paused.pop(name, None)
        if self._links:
            for other in list(self.members):
                self.at(self._delay(), self._link_down, other, name)

    def restart(self, name: str) -> None:
        """Restarts a member that is down."""
        self._boots[name] += 1
        self._start(name)
        if self._links:
            for other in self.members:
                if other != name and not self._cut(name, other):
                    self.at(self._delay(), self._link_up, other, name)
                    self.at(self._delay(), self._link_up, name, other)

    def leave(self, name: str) -> None:
        """Shuts a member down gracefully."""
        self._perform(name, self.members[name].leave(self.now))
        self.kill(name)

    def pause(self, name: str) -> None:
        """Pauses a member's process. Messages to it are queued."""
        self._paused.setdefault(name, self.now)

    def resume(self, name: str) -> None:
        """Resumes a paused member. As in an event loop, overdue timers run before the queued messages arrive."""
        began = self._paused.pop(name, None)
        if began is None or name not in self.members:
            return
        if self._notice_stalls and self.now - began >= STALL_S:
            self.members[name].stalled(self.now - began)
        self._wakes[name] = float("inf")  # The timers that were due meanwhile run now.
        self._perform(name, self.members[name].advance(self.now))
        for waiting in self._inbox.pop(name, ()):
            waiting()

    def partition(self, group: Iterable[str]) -> None:
        """Cuts these members off from all others."""
        self._group = dict.fromkeys(group, 1)
        self._tell_links(self._link_down)

    def heal(self) -> None:
        cut = self._group
        self._group = {}
        if cut:
            self._group = cut
            self._tell_links(self._link_up)
            self._group = {}

    def _tell_links(self, tell: Callable[[str, str], None]) -> None:
        if self._links:
            for one in self.members:
                for other in self.members:
                    if self._cut(one, other):
                        self.at(self._delay(), tell, one, other)

    # --- the members' views

    def all_hold(self, name: str, status: MemberStatus) -> bool:
        """Whether all other running members give this member that status."""
        return all(
            member.status(name) is status
            for other, member in self.members.items()
            if other != name and other not in self._paused
        )

    @property
    def at_peace(self) -> bool:
        """Whether all running members consider each other alive."""
        return all(self.all_hold(name, MemberStatus.ALIVE) for name in self.members)

    def held_dead(self) -> list[tuple[str, str]]:
        """(where, member) for each time that a member was declared dead."""
        return [(where, what.node) for _, where, what in self.reports if what.status is MemberStatus.DEAD]

    # --- internals

    def _start(self, name: str) -> None:
        rng = random.Random(f"{self._seed}/{name}/{self._boots[name]}")
        self.members[name] = Membership(name, self._boots[name], self.roster, self.pace, rng, self.now)
        self._wakes[name] = float("inf")
        self._schedule(name)

    def _schedule(self, name: str) -> None:
        due = self.members[name].due
        if due < self._wakes[name]:
            self._wakes[name] = due
            self.at(max(0.0, due - self.now), self._wake, name, due)

    def _wake(self, name: str, due: float) -> None:
        member = self.members.get(name)
        if member is None or name in self._paused or self._wakes[name] != due:
            return
        self._wakes[name] = float("inf")
        self._perform(name, member.advance(max(self.now, due)))

    def _perform(self, name: str, effects: list[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Send):
                self._send(name, effect.to, effect.message)
            else:
                self._changed = True
                self._watch(self.now, name, effect)
        self._schedule(name)

    def _send(self, src: str, dst: str, message: Message) -> None:
        size = len(encode(message))
        self.messages += 1
        self.bytes += size
        self.largest = max(self.largest, size)
        if self._cut(src, dst) or self.dropped(src, dst, message) or dst not in self.members:
            return
        if self.loss and self._rng.random() < self.loss:
            return
        self.at(self._delay(), self._arrive, src, dst, message)

    def _arrive(self, src: str, dst: str, message: Message) -> None:
        member = self.members.get(dst)
        if member is None or self._cut(src, dst):
            return
        if not self._waits(dst, partial(self._arrive, src, dst, message)):
            self._perform(dst, member.receive(src, message, self.now))

    def _waits(self, name: str, action: Callable[[], None]) -> bool:
        """If the member is paused, defers the action until it resumes and returns True."""
        if name in self._paused:
            self._inbox.setdefault(name, []).append(action)
        return name in self._paused

    def _link_down(self, where: str, other: str) -> None:
        if self._waits(where, partial(self._link_down, where, other)):
            return
        if where in self.members and (other not in self.members or self._cut(where, other)):
            self._perform(where, self.members[where].link_down(other, self.now))

    def _link_up(self, where: str, other: str) -> None:
        if self._waits(where, partial(self._link_up, where, other)):
            return
        if where in self.members and other in self.members and not self._cut(where, other):
            self._perform(where, self.members[where].link_up(other, self._boots[other], self.now))

    def _cut(self, one: str, other: str) -> bool:
        return bool(self._group) and self._group.get(one) != self._group.get(other)

    def _delay(self) -> float:
        least, most = self.delay_s
        return least + self._rng.random() * (most - least)
