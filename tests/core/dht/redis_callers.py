"""Test clients that run the Redis port's commands in-process, without the sidecar."""

from __future__ import annotations

from collections import deque
from typing import Any, Self

from waiting import until

from agi.core.dht import DHTClient
from agi.core.dht.parts.redis_trees import NODE_PREFIX
from agi.core.dht.protocol.access import Principal
from agi.core.dht.redis import connection
from agi.core.dht.redis.commands.dispatch import run
from agi.core.dht.redis.commands.transactions import enqueue, run_alone
from agi.core.dht.redis.engine.endpoints import PortAddress, PortDirectory
from agi.core.dht.redis.engine.executor import CLIENT_OPTIONS, Executor
from agi.core.dht.redis.engine.session import Port, Session
from agi.core.dht.redis.model.chunked_list import CHUNK_CACHE
from agi.core.dht.redis.pipelines import run_pipelined

assert connection.HANDLERS


def as_port_client(client: DHTClient) -> DHTClient:
    """Gives a client that a test has connected the options with which the port creates its own."""
    client._core.adapter_options = CLIENT_OPTIONS
    client._steps.groups.locks_at_once = CLIENT_OPTIONS.groups_lock_at_once
    return client


class AllUsers:
    def __init__(self, client: DHTClient) -> None:
        self.client = client

    def by_password(self, name: str, password: str) -> Principal | None:
        return None

    async def enter(self, who: Principal | None) -> Executor:
        return Executor(as_port_client(self.client), self.own)

    def leave(self, who: Principal | None) -> None: ...

    async def own(self) -> DHTClient:
        return self.client


def words_of(command: str) -> list[bytes]:
    return command.encode().split(b" ")


class Caller:
    """Sends commands written as text. `heard` collects the pushed messages."""

    def __init__(self, client: DHTClient, node: str = "n0", **settings: Any) -> None:
        self.client = client
        users = AllUsers(client)
        self._begin(
            Session(Port(users, PortDirectory(node, PortAddress("127.0.0.1", 1), users.own), **settings), "", None)
        )

    def _begin(self, session: Session) -> None:
        self.session = session
        self.heard: list[bytes] = []
        session.push = self.heard.append

    @classmethod
    def beside(cls, other: Caller) -> Self:
        """Returns another client of the same port."""
        made = cls(other.client)
        made._begin(Session(other.session.port, "", None))
        return made

    async def __call__(self, command: str) -> Any:
        words = words_of(command)
        title = words[0].upper().decode()
        if self.session.queued is not None and title != "EXEC":
            return enqueue(self.session, title, words)
        return await run(self.session, title, words)

    async def together(self, *commands: str) -> list[Any]:
        queue = deque(map(words_of, commands))
        replies: list[Any] = []
        while queue:
            some = await run_pipelined(self.session, queue)
            if not some:
                words = queue.popleft()
                some = [await run_alone(self.session, words[0].upper().decode(), words)]
            replies += some
        return replies


async def quiet(*callers: Caller) -> None:
    """Waits until the ports have finished spilling and deleting chunks in the background."""
    for caller in callers:
        pieces = (await caller.session.store()).chunks
        await until(lambda pieces=pieces: not pieces._tasks)


def empty_cache() -> None:
    CHUNK_CACHE.__init__()  # type: ignore[misc]


def pairs(numbers: range) -> str:
    return " ".join(f"{number} {number}" for number in numbers)


async def node_keys(client: DHTClient) -> set[str]:
    return {name async for name in client.iterate_keys(NODE_PREFIX)}


async def referenced(client: DHTClient) -> set[str]:
    found = [whole async for whole in client.iterate_whole()]
    assert not any(whole.lacks for whole in found)
    return {part.key for whole in found for part in whole.parts}
