"""A simulated core, which makes messages and handshakes take time, so that a process can be overloaded.

It follows a real event loop. One iteration handles all messages that were waiting when it began, and the process's
timers and other callbacks run only between iterations. New connections wait in a listen backlog, from which each
iteration accepts as many as a real listener does.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from agi.core.dht.testing.loop import SimLoop
from agi.core.dht.testing.process import Process, ProcessState
from agi.core.dht.transport.listener import accepts_after

_CALLBACKS_S = 1e-6
"""The gap between two iterations, in which the process's other callbacks run."""

Action = Callable[[], None]


@dataclass(frozen=True, slots=True)
class CpuCosts:
    """The CPU time of a node's work, in seconds. The defaults are those of real nodes with TLS (design/testing.md).

    Attributes:
        handshake_s: accepting one connection, even if its client has given up meanwhile.
        message_s, byte_s: receiving or sending a message, and each of its bytes.
        slowdown: how many times longer all work takes, as on a shared core. A few clients then have the effect of many.
    """

    handshake_s: float = 0.002
    message_s: float = 0.00002
    byte_s: float = 1e-9
    slowdown: float = 1.0


class Cpu:
    """The core of one process."""

    def __init__(self, loop: SimLoop, process: Process, costs: CpuCosts) -> None:
        self._loop = loop
        self._process = process
        self._costs = costs
        self._backlog: deque[Action] = deque()
        self._waiting: deque[tuple[float, Action]] = deque()
        self._iteration: deque[tuple[float, Action]] = deque()
        self._worked_s = self._sending_s = 0.0
        self._is_idle = True
        self._has_left_backlog = False

    def accept(self, action: Action) -> None:
        """Runs `action` once the process has performed a connection's handshake."""
        self._backlog.append(action)
        self._wake()

    def receive(self, size: int, action: Action) -> None:
        """Runs `action` once the process has read a message of this size."""
        self._waiting.append((self._costs.message_s + size * self._costs.byte_s, action))
        self._wake()

    def send(self, size: int) -> None:
        """Charges the process for a message that it has sent, which delays the next one that it reads."""
        self._sending_s += self._costs.message_s + size * self._costs.byte_s

    def _wake(self) -> None:
        if self._is_idle:
            self._begin_iteration()

    def _begin_iteration(self) -> None:
        self._iteration, self._waiting = self._waiting, self._iteration
        for _ in range(min(len(self._backlog), accepts_after(self._worked_s))):
            self._iteration.append((self._costs.handshake_s, self._backlog.popleft()))
        self._worked_s = 0.0
        self._is_idle = not self._iteration
        self._has_left_backlog = bool(self._backlog)
        if self._iteration:
            self._begin_step()

    def _begin_step(self) -> None:
        if self._process.state is ProcessState.RUNNING:
            self._process.state = ProcessState.BUSY
        cost_s = self._iteration[0][0] + self._sending_s
        self._sending_s = 0.0
        self._worked_s += cost_s * self._has_left_backlog
        self._loop.at(self._loop.now + cost_s * self._costs.slowdown, self._end_step)

    def _end_step(self) -> None:
        if self._process.state is ProcessState.BUSY:
            self._process.state = ProcessState.RUNNING
        self._iteration.popleft()[1]()
        if self._iteration:
            self._begin_step()
            return
        if self._process.state is ProcessState.RUNNING:
            self._loop.resume(self._process)
        self._loop.at(self._loop.now + _CALLBACKS_S, self._begin_iteration)
