"""What each rank does, and what the store must hold afterwards."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

from agi.core.dht.client import DHTClient
from agi.core.dht.errors import DHTError

LARGE_VALUE = bytes(range(256)) * (9 * 4096)
"""Large enough to be stored in chunks."""


@dataclass(frozen=True)
class Rank:
    client: DHTClient
    number: int
    count: int

    async def wait_for(self, key: str) -> None:
        async with self.client.watch(key) as watch:
            async for event in watch:
                if event.value is not None:
                    return


def _incremented(value: bytes | None) -> bytes:
    return b"%d" % (int(value or 0) + 1)


async def count(rank: Rank) -> None:
    await rank.client.incr("count")


async def update(rank: Rank) -> None:
    await rank.client.update("update", _incremented)


async def lock(rank: Rank) -> None:
    async with rank.client.lock("ranks"):
        await rank.client.put("lock", _incremented(await rank.client.get("lock")))


async def list_prefix(rank: Rank) -> None:
    key = f"rank:{rank.number}"
    await rank.client.put(key, b"here")
    assert key in [each async for each in rank.client.iterate_keys("rank:")]


async def wait(rank: Rank) -> None:
    """A barrier on one counter and one key, whose replicas therefore serve every rank."""
    if await rank.client.incr("wait") == rank.count:
        await rank.client.put("go", b"")
    await rank.wait_for("go")


async def barrier(rank: Rank) -> None:
    await rank.client.barrier("ranks", rank=rank.number, size=rank.count)


async def read(rank: Rank) -> None:
    is_intact = await rank.client.get("large") == LARGE_VALUE
    assert is_intact


async def work(rank: Rank) -> None:
    queue = rank.client.queue("ranks")
    await queue.add(b"%d" % rank.number)
    await queue.work(lambda body: rank.client.incr("work"), idle=0)


STEPS: dict[str, Callable[[Rank], Awaitable[None]]] = {
    "count": count,
    "update": update,
    "lock": lock,
    "list": list_prefix,
    "wait": wait,
    "barrier": barrier,
    "read": read,
    "work": work,
}
COUNTED = ("count", "update", "lock", "wait", "work")
"""The steps in which each rank adds one to the key of the same name."""


async def prepare(client: DHTClient, steps: Sequence[str]) -> None:
    if "read" in steps:
        await client.put("large", LARGE_VALUE, timeout=60)


async def run_step(name: str, call: Awaitable[object], errors: Counter[tuple[str, str]]) -> bool:
    """Awaits a step, and returns whether it succeeded. Otherwise counts its name and the type of its error."""
    try:
        await call
    except (DHTError, TimeoutError) as error:
        errors[name, type(error).__name__] += 1
        return False
    return True


async def wrong_totals(
    client: DHTClient, steps: Sequence[str], ranks: int, errors: Counter[tuple[str, str]]
) -> list[str]:
    """Checks that every step that succeeded took effect once, and that no failed `count` or `update` did."""
    wrong = []
    for name in (each for each in steps if each in COUNTED):
        failed = sum(number for (step, _), number in errors.items() if step in (name, "connect"))
        total = int(await client.get(name, timeout=60) or 0)
        if not ranks - failed <= total <= ranks - failed * (name in ("count", "update")):
            wrong.append(f"{name} succeeded for {ranks - failed} ranks, but took effect {total} times")
    return wrong
