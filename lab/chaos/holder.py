"""A client process that takes locks and writes the keys that they guard: `python -m lab.chaos.holder`.

It is a separate process so that it can be frozen for longer than its lease, at any point: during a write, between
checking the lock and writing, or while waiting for the lock. It writes with its fencing token whether or not it still
holds the lock, sometimes long after releasing it, so only the fence on the key can stop a late write.

It records all operations in its own history file (design/histories.md). If it is killed, the in-flight operation has no
completion there.

It reports the lock that it holds on stdout, as JSON lines: {"holds": "lock-0"} or {"holds": null}. When stdin closes,
it finishes the current lock cycle and exits. The exit code is 0 unless a call raised an unexpected error.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import random
import sys
import time
import traceback
from pathlib import Path
from typing import IO, Any

from agi.core.dht.client import DHTClient
from agi.core.dht.client.api.locks import Lock
from agi.core.dht.errors import DHTError, FenceRejected, InvalidRequest, LockHeld, LockLost
from agi.core.dht.testing.history import Function, Value
from agi.core.dht.types import Fence
from lab.chaos.load import nothing_written

CONNECT_TIMEOUT_S = 60.0
TIMEOUT_S = 3.0
LOCK_TIMEOUT_S = 3.0
CYCLE_S_MAX = 40.0
"""Timeout for one lock cycle, which may include a freeze. It is far above the sum of the cycle's deadlines."""
PAUSE_S_MAX = 0.3
WRITES_MAX = 4
LATE_SHARE = 0.4
"""Fraction of cycles followed by one more write, with the token of the released or lost lock."""
LATE_S_MAX = 2.0


def guarded(lock: str) -> str:
    """The key that a lock guards."""
    return f"guarded-by-{lock}"


class HistoryFile:
    """Writes a history to a file event by event, since its process may be killed. The times are those of
    CLOCK_MONOTONIC, which all processes of a machine share."""

    def __init__(self, path: Path, process: str) -> None:
        self._file: IO[str] = path.open("w", encoding="utf-8", buffering=1)
        self._process = process
        self._last_ns = 0

    def close(self) -> None:
        self._file.close()

    def invoke(self, function: Function, key: str, value: Value = None) -> HistoryCall:
        self._line("invoke", function, key, value)
        return HistoryCall(self, function, key)

    def _line(self, kind: str, function: Function, key: str, value: Value) -> None:
        self._last_ns = max(self._last_ns + 1, time.monotonic_ns())
        told = {"process": self._process, "type": kind, "f": function, "key": key, "value": value}
        self._file.write(json.dumps({**told, "time": self._last_ns}, separators=(",", ":")) + "\n")


class HistoryCall:
    """A handle for an in-flight operation."""

    def __init__(self, recorder: HistoryFile, function: Function, key: str) -> None:
        self._recorder = recorder
        self._what = function, key
        self.over = False

    def ok(self, value: Value = None) -> None:
        self._end("ok", value)

    def failed(self, error: DHTError) -> None:
        """Records a failure. The outcome is unknown unless the error guarantees that nothing was written."""
        self._end("fail" if nothing_written(error) else "info", None)

    def fail(self) -> None:
        self._end("fail", None)

    def info(self) -> None:
        self._end("info", None)

    def _end(self, kind: str, value: Value) -> None:
        self.over = True
        self._recorder._line(kind, *self._what, value)


class Holder:
    """Takes one lock after the other, and writes the keys that they guard.

    Args:
        name: its name as a process of the history, which must be unique there.
    """

    def __init__(
        self, name: str, client: DHTClient, recorder: HistoryFile, locks: list[str], lease_s: float, rng: random.Random
    ) -> None:
        self._name = name
        self._client = client
        self._recorder = recorder
        self._locks = locks
        self._lease_s = lease_s
        self._rng = rng
        self._values = 0

    async def run(self, stop: asyncio.Event) -> None:
        while not stop.is_set():
            async with asyncio.timeout(CYCLE_S_MAX):
                await self._cycle(self._rng.choice(self._locks))
            await asyncio.sleep(self._rng.uniform(0.0, PAUSE_S_MAX))

    async def _cycle(self, name: str) -> None:
        lock = self._client.lock(name, ttl=self._lease_s, timeout=LOCK_TIMEOUT_S)
        call = self._recorder.invoke(Function.LOCK, name)
        try:
            # The lock was lost. The last write is already recorded, and is checked against the fence.
            with contextlib.suppress(LockLost):
                await self._hold(lock, call)
        except LockHeld:
            call.fail()
            return
        except DHTError:
            if call.over:
                raise
            call.info()  # Only the last attempt failed with this error. An earlier one may have taken the lock unseen.
            return
        finally:
            _say(None)
        if self._rng.random() < LATE_SHARE:
            await asyncio.sleep(self._rng.uniform(0.0, LATE_S_MAX))
            await self._write(name, lock.token)

    async def _hold(self, lock: Lock, call: HistoryCall) -> None:
        async with lock:
            call.ok(lock.token)
            _say(lock.name)
            for _ in range(self._rng.randint(1, WRITES_MAX)):
                await self._write(lock.name, lock.token)
                await asyncio.sleep(self._rng.uniform(0.0, PAUSE_S_MAX))
            if self._rng.getrandbits(1):
                await self._read(lock.name)
            await self._unlock(lock)

    async def _unlock(self, lock: Lock) -> None:
        call = self._recorder.invoke(Function.UNLOCK, lock.name, lock.token)
        try:
            await lock.release()
        except (LockLost, InvalidRequest):
            call.fail()
        except DHTError:
            call.info()
        except asyncio.CancelledError:
            call.info()
            raise
        else:
            call.ok()

    async def _write(self, name: str, token: int) -> None:
        """Writes with the token alone, so the client does not first check whether it still holds the lock."""
        self._values += 1
        value = f"{self._name}:{self._values}"
        call = self._recorder.invoke(Function.FENCED_WRITE, guarded(name), [token, value])
        try:
            await self._client.put(guarded(name), value.encode(), fence=Fence(name, token), timeout=TIMEOUT_S)
        except FenceRejected:
            call.ok(False)
        except DHTError as error:
            call.failed(error)
        except asyncio.CancelledError:
            call.info()
            raise
        else:
            call.ok()

    async def _read(self, name: str) -> None:
        call = self._recorder.invoke(Function.READ, guarded(name))
        try:
            value = await self._client.get(guarded(name), timeout=TIMEOUT_S)
        except DHTError as error:
            call.failed(error)
        except asyncio.CancelledError:
            call.info()
            raise
        else:
            call.ok(None if value is None else value.decode())


def _say(holds: str | None) -> None:
    sys.stdout.write(json.dumps({"holds": holds}) + "\n")
    sys.stdout.flush()


async def _run(given: argparse.Namespace) -> int:
    loop = asyncio.get_running_loop()
    stop = asyncio.Event()
    raised: list[str] = []

    def no_one_caught(_: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        error = context.get("exception")
        raised.append("".join(traceback.format_exception(error)) if error is not None else str(context))

    loop.set_exception_handler(no_one_caught)

    def left_alone() -> None:
        loop.remove_reader(sys.stdin.fileno())
        stop.set()
        connecting.cancel()  # This has no effect once it is connected.

    recorder = HistoryFile(given.history, given.name)
    client = DHTClient(unix=False)
    connecting = asyncio.ensure_future(client.connect(given.nodes.split(","), timeout=CONNECT_TIMEOUT_S))
    loop.add_reader(sys.stdin.fileno(), left_alone)
    try:
        await asyncio.wait([connecting])
        if connecting.cancelled():
            return 0
        connecting.result()
        rng = random.Random(f"{given.seed}:{given.name}")
        await Holder(given.name, client, recorder, given.locks.split(","), given.lease, rng).run(stop)
    finally:
        await client.close()
        recorder.close()
    sys.stderr.write("".join(raised))
    return 1 if raised else 0


def main(argv: list[str] | None = None) -> int:
    options = argparse.ArgumentParser(prog="python -m lab.chaos.holder", description=__doc__)
    options.add_argument("--name", required=True, help="name of this process in the history")
    options.add_argument("--nodes", required=True, help="addresses of nodes, separated by commas")
    options.add_argument("--locks", required=True, help="names of locks, separated by commas")
    options.add_argument("--lease", type=float, required=True, help="lease of the locks in seconds")
    options.add_argument("--seed", type=int, required=True)
    options.add_argument("--history", type=Path, required=True, help="file for the history")
    return asyncio.run(_run(options.parse_args(argv)))


if __name__ == "__main__":
    sys.exit(main())
