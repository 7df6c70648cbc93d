"""Runs scans and searches, which are infrequent and slow, as one task each with a deadline."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, NamedTuple

from agi.core.dht.errors import DHTError, InvalidRequest, Overloaded, to_wire
from agi.core.dht.protocol.catalog import refuse
from agi.core.dht.protocol.wire.messages import Message, Scan
from agi.core.dht.protocol.wire.search_messages import Nearest
from agi.core.dht.replica.node_state import NodeBase
from agi.core.dht.runtime.tasks import cancel_all
from agi.core.dht.transport.sessions import deliver

CROWD = 8
"""With this many requests in flight, a slow one has been waiting for the others."""


class PendingReply(NamedTuple):
    """The coroutine that computes a reply. `late` builds the error to report if it times out."""

    answer: Coroutine[Any, Any, Message]
    late: Callable[[], DHTError]


class LongRequests:
    """The base class that runs a coordinator's scans or vector searches, each as a task with a deadline.

    Args:
        kind: the operation label in metrics, "scan" or "search".
        concurrency: the most requests in flight. Further requests fail with Overloaded.
        log: logs the current exception with a correlation id.
    """

    def __init__(self, node: NodeBase, kind: str, concurrency: int, log: Callable[[str], object]) -> None:
        self._node = node
        self._kind = kind
        self._concurrency = concurrency
        self._log = log
        self._tasks: dict[asyncio.Task[None], None] = {}

    @property
    def pending(self) -> int:
        """The number of requests in flight."""
        return len(self._tasks)

    async def stop(self) -> None:
        await cancel_all(self._tasks)

    def _start(
        self, request: Scan | Nearest, begin: Callable[[], PendingReply], reply: Callable[[Message], object], trace: str
    ) -> None:
        """Replies to a request by its deadline. `begin` validates the request and may raise."""
        try:
            if len(self._tasks) >= self._concurrency:
                raise Overloaded(
                    f"{self._concurrency} {self._kind} requests are already in flight at {self._node.node_id}"
                )
            work = begin()
        except (DHTError, ValueError) as error:
            refused = error if isinstance(error, DHTError) else InvalidRequest(str(error))
            reply(refuse(request, to_wire(refused)))
            return
        task = asyncio.get_running_loop().create_task(self._run(request, work, reply, trace))
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)

    async def _run(
        self, request: Scan | Nearest, work: PendingReply, reply: Callable[[Message], object], trace: str
    ) -> None:
        started = self._node.clock.monotonic()
        answer: Message
        try:
            async with asyncio.timeout(request.timeout_ms / 1000):
                answer = await work.answer
        except TimeoutError:
            late = work.late()
            self._node.metrics.fail(self._kind, late, 1)
            answer = refuse(request, to_wire(late))
        except DHTError as error:
            self._node.metrics.fail(self._kind, error, 1)
            answer = refuse(request, to_wire(error))
        except Exception as error:  # noqa: BLE001  # fail the request now, not at its deadline
            self._log(trace)
            answer = refuse(request, to_wire(DHTError(f"the {self._kind} failed: {error!r}")))
        else:
            if len(self._tasks) >= CROWD:
                self._node.busy.note_progress(started)

        deliver(reply, answer, trace=trace)
