"""Calls a cluster until stdin ends, and then prints one JSON line about the calls. It runs with the released package or
with today's, whichever is on the path: `python calls.py NAME ADDRESS...`

Each line of stdin is a number. An empty line on stdout says that more than that many further calls have been made."""

from __future__ import annotations

import asyncio
import itertools
import json
import sys
from collections.abc import Awaitable

import agi.core.dht
from agi.core.dht import DHTClient

WORKERS = 4
PAUSE_S = 0.01
END_S = 30.0
"""This is longer than any call may take."""


class Calls:
    """One client's calls on its own keys, so that it always knows the expected result."""

    def __init__(self, client: DHTClient, name: str) -> None:
        self.client = client
        self.name = name
        self.count = 0
        self.failures: list[str] = []
        self.at: dict[object, str] = {}
        """The call that each task is making."""
        self.stopped = asyncio.Event()

    async def expect(self, what: str, call: Awaitable[object], result: object = ...) -> None:
        """Counts a call, which must succeed. `...` stands for any result."""
        self.count += 1
        self.at[asyncio.current_task()] = what
        try:
            found = await call
        except Exception as error:  # noqa: BLE001  # the program reports every error at the end
            self.failures.append(f"{what}: {error!r}")
        else:
            if result is not ... and found != result:
                self.failures.append(f"{what}: {found!r} instead of {result!r}")

    async def work(self, number: int) -> None:
        client = self.client
        name = f"{self.name}:{number}"
        before = None
        for turn in itertools.count():
            if self.stopped.is_set():
                return
            key = f"{name}:{turn % 50}"
            value = b"%d" % turn
            await self.expect("put", client.put(key, value))
            await self.expect("get", client.get(key), value)
            await self.expect("compare_and_set", client.compare_and_set(f"{name}:decided", before, value))
            before = value
            await self.expect("incr", client.incr(f"{name}:count"), turn + 1)
            if turn % 5 == 0:
                many = {f"{name}:many:{i}": value for i in range(20)}
                await self.expect("put_many", client.put_many(many))
                await self.expect("get_many", client.get_many(many), many)
                await self.expect("scan", self.scan(f"{name}:many:"), sorted(many))
                await self.expect("delete", client.delete(f"{name}:many:0"), True)
                await self.expect("lock", self.write_under_lock(f"{name}:fenced", value))
            await asyncio.sleep(PAUSE_S)

    async def scan(self, prefix: str) -> list[str]:
        return [key async for key in self.client.iterate_keys(prefix)]

    async def write_under_lock(self, key: str, value: bytes) -> None:
        """Writes a key under the one lock for which all workers of all programs compete."""
        async with self.client.lock("shared", timeout=20) as lock:
            await self.client.put(key, value, fence=lock)


async def main(name: str, addresses: list[str]) -> None:
    async with DHTClient() as client:
        await client.connect(addresses)
        calls = Calls(client, name)
        workers = [asyncio.create_task(calls.work(number)) for number in range(WORKERS)]
        while line := await asyncio.to_thread(sys.stdin.readline):
            wanted = calls.count + int(line)
            while calls.count <= wanted:  # noqa: ASYNC110  # No event reports it.
                await asyncio.sleep(PAUSE_S)
            sys.stdout.write("\n")
            sys.stdout.flush()
        calls.stopped.set()
        _, stuck = await asyncio.wait(workers, timeout=END_S)
        calls.failures += [f"does not end: {calls.at[worker]}" for worker in stuck]
    told = {"package": agi.core.dht.__file__, "calls": calls.count, "failures": calls.failures}
    sys.stdout.write(json.dumps(told) + "\n")


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], sys.argv[2:]))
