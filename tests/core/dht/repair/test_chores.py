"""Background work gets done however often a node restarts."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
from cluster import Cluster
from waiting import until

from agi.core.dht.errors import Unavailable
from agi.core.dht.replica.chores import FINISH_S, Chore, Chores
from agi.core.dht.runtime.tasks import cancel_all
from agi.core.dht.testing import Simulation, run_simulation

HOUR_S = 3600.0


class Directory:
    """The stored due times, and a clock in virtual time whose wall time can be set."""

    def __init__(self, sim: Simulation) -> None:
        self.value: Any = None
        self.writes = self.ahead_ms = 0
        self.monotonic = asyncio.get_running_loop().time
        self._rng = sim.stream("chores")

    def wall_ms(self) -> int:
        return 10**12 + self.ahead_ms + int(self.monotonic() * 1000)

    async def load(self) -> Any:
        return self.value

    async def store(self, value: Any) -> None:
        self.value = value
        self.writes = self.writes + 1

    @asynccontextmanager
    async def opened(self) -> AsyncIterator[Chores]:
        tasks: list[asyncio.Task[None]] = []
        this: Any = self
        chores = Chores(this, this, self._rng, lambda work, name: tasks.append(asyncio.create_task(work)))
        await chores.load()
        yield chores
        await chores.finish()
        await cancel_all(tasks)
        await chores.save()


def test_long_work_progresses_in_bounded_slices_across_short_runs() -> None:
    async def main(sim: Simulation) -> None:
        directory = Directory(sim)
        done = list[int]()
        closes_s = list[float]()
        for _ in range(19):
            async with directory.opened() as chores:
                at = [int.from_bytes(chores.place("long"))]

                async def run(at: list[int] = at) -> None:
                    while at[0] < 10:
                        await asyncio.sleep(0.4)
                        done.append(at[0])
                        at[0] += 1
                    at[0] = 0

                chores.add(Chore("long", run, HOUR_S, HOUR_S, 0, lambda at=at: at[0].to_bytes()))
                await asyncio.sleep(1)
                began = directory.monotonic()
            closes_s.append(round(directory.monotonic() - began, 3))
            await asyncio.sleep(600)
        assert done == [*range(10), *range(10)]
        assert closes_s == [0] * 6 + [FINISH_S] * 3 + [0] * 6 + [FINISH_S] * 3 + [0]

    run_simulation(main, seed=1, limit_s=1e6)


def test_successful_chore_persists_nothing_and_a_clock_set_back_delays_one_period() -> None:
    async def main(sim: Simulation) -> None:
        directory = Directory(sim)
        runs = list[str]()

        async def life(seconds: float) -> None:
            async def ran(name: str) -> None:
                runs.append(name)

            async with directory.opened() as chores:
                chores.add(Chore("rare", lambda: ran("rare"), HOUR_S, HOUR_S))
                chores.add(Chore("often", lambda: ran("often"), 10, 10))
                await asyncio.sleep(seconds)

        for _ in range(4):
            await life(0)
        assert runs == ["often"] * 3
        assert directory.writes == 1
        directory.ahead_ms = -(10**10)
        await life(1.3 * HOUR_S)
        assert runs.count("rare") == 1

    run_simulation(main, seed=1, limit_s=1e6)


def test_a_failing_chore_is_retried_and_overdue_until_it_succeeds() -> None:
    async def main(sim: Simulation) -> None:
        failing = True

        async def run() -> None:
            if failing:
                raise Unavailable("a replica is down")

        async with Directory(sim).opened() as chores:
            chores.add(Chore("work", run, HOUR_S, 10, jitter=0))
            chores.add(Chore("slow", asyncio.Event().wait, 1, 1, is_long_running=True))  # type: ignore[arg-type]
            await asyncio.sleep(HOUR_S + 100)
            assert chores.overdue_s() == {"work": pytest.approx(100)}
            failing = False
            await asyncio.sleep(13)
            assert chores.overdue_s() == {"work": 0}

    run_simulation(main, seed=1, limit_s=1e6)


async def test_orphans_age_across_restarts_and_are_deleted_whatever_their_number() -> None:
    async with Cluster(1, factor=1, settings={"dht.expiry.parts_interval_ms": 3_600_000}) as cluster:
        parts = [f"session-part:gone:0123456789abcdef:{n:010d}-{n + 1:010d}" for n in range(1100)]
        await (await cluster.client()).put_many(dict.fromkeys(parts, b""))
        deleted = []
        for down_ms in (0, 1_800_000, 1_801_000):
            await cluster.down(0)
            cluster.clocks[0].ahead_ms += down_ms
            node = await cluster.up(0)
            await node.chores.run_now("parts")
            deleted.append(node.orphans.deleted)
        assert deleted == [0, 0, len(parts)]


async def test_the_scrub_resumes_where_the_last_process_stopped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agi.core.dht.repair.scrub.FIRST_S", 3600)
    async with Cluster(1, factor=1) as cluster:
        await (await cluster.client()).put_many({f"k{n}": b"v" for n in range(400)})
        scan = cluster.stores[0].scan_tokens
        seen = list[bytes]()
        node = cluster.node(0)
        await until(lambda: not node.antientropy.merkle.unknown)

        async def watched(first: int, last: int, limit: int, after: bytes | None) -> Any:
            if len(seen) >= 200 and node is cluster.nodes[0]:
                await asyncio.Event().wait()
            page = await scan(first, last, limit, after)
            seen.extend(key for key, _ in page.items)
            return page

        monkeypatch.setattr(cluster.stores[0], "scan_tokens", watched)
        node.chores.wake("scrub")
        await until(lambda: len(seen) >= 200)
        monkeypatch.setattr("agi.core.dht.repair.saved_trees.SAVE_KEYS", 0)
        monkeypatch.setattr(type(cluster.stores[0]), "persistent", True)  # So that no tree build scans the store.
        await cluster.down(0)
        await cluster.up(0)
        await until(lambda: len(set(seen)) == 400)
        assert len(seen) <= 402


@pytest.mark.parametrize("parses", [False, True])
def test_a_chore_that_parses_stored_data_survives_any_exception(parses: bool) -> None:
    async def main(sim: Simulation) -> None:
        runs = list[int]()
        tasks = list[asyncio.Task[None]]()

        async def run() -> None:
            runs.append(1)
            raise ValueError("foreign data")

        directory: Any = Directory(sim)
        chores = Chores(directory, directory, sim.stream("x"), lambda work, _: tasks.append(asyncio.create_task(work)))
        chores.add(Chore("c", run, 1.0, 1.0, survives_any_error=parses))
        await asyncio.sleep(10)
        if parses:
            assert len(runs) > 5
            assert not tasks[0].done()
            assert chores.overdue_s()["c"] > 5
            await cancel_all(tasks)
        else:
            assert len(runs) == 1
            assert isinstance(tasks[0].exception(), ValueError)

    run_simulation(main, seed=1)
