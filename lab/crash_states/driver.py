"""Makes a workload's calls on a real store, with a mark before and after each of them."""

from __future__ import annotations

import contextlib
import itertools
import os
import random
import subprocess
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

import msgspec

from agi.core.dht import SyncDHTClient, SyncTransaction
from lab.chunked import delete_chunked, put_chunked
from lab.crash_states.layout import BACKUP, COMMAND, INTERVAL, STORE, serve_arguments
from lab.crash_states.marks import CHUNKED_PREFIX, MARKS_FILE, Event, Mark, Step, digest

TIMEOUT_S = 60
SYNC_INTERVAL_S = 0.1


def pause(seconds: float) -> None:
    threading.Event().wait(seconds)


def wait_until(condition: Callable[[], bool], what: str) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {TIMEOUT_S} s until {what}")
        pause(0.05)


class Driver:
    """Several threads may make calls at the same time."""

    client: SyncDHTClient

    def __init__(self, root: Path, seed: str) -> None:
        self.root = root
        self.token = 0
        self._settings: list[str] = []
        self._node: subprocess.Popen[bytes] | None = None
        self._random = random.Random(seed)
        self._step_numbers = itertools.count()
        self._marks = os.open(root / MARKS_FILE, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)

    @property
    def syncs_every_write(self) -> bool:
        return INTERVAL not in self._settings

    def make_value(self, size: int) -> bytes:
        return self._random.randbytes(size)

    def mark(self, event: Event, step: Step | None = None, *, is_durable: bool = False) -> None:
        mark = Mark(event, step, is_durable, self.token, self._settings)
        os.write(self._marks, msgspec.json.encode(mark))

    @contextlib.contextmanager
    def step(
        self, name: str, writes: Mapping[str, bytes | None] | None = None, increments: Sequence[str] = ()
    ) -> Iterator[Step]:
        digests = {key: digest(value) for key, value in (writes or {}).items()}
        step = Step(next(self._step_numbers), name, digests, list(increments))
        self.mark(Event.STEP_BEGAN, step)
        yield step
        self.mark(Event.STEP_ENDED, step, is_durable=self.syncs_every_write)

    def start_checking(self) -> None:
        """Leaves out the states before this moment, which another workload covers."""
        directory = os.open(self.root, os.O_RDONLY)
        os.fsync(directory)
        os.close(directory)
        self.mark(Event.CHECK_FROM)

    def settle(self) -> None:
        """Waits for ten sync intervals if the store syncs periodically. Afterwards nothing may be lost."""
        if not self.syncs_every_write:
            for _ in range(10):
                pause(SYNC_INTERVAL_S)
                self.client.status()  # On a busy machine, an interval counts only if the node has run.
        self.mark(Event.PROGRESS, is_durable=True)

    def open(self, *settings: str) -> None:
        """Opens the store in local mode, or with `serve` if there are settings."""
        self._settings = list(settings)
        with self.step("open"):
            if settings:
                command = [*COMMAND, *serve_arguments(self.root / STORE, settings)]
                self._node = subprocess.Popen(command, cwd=self.root, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
                assert self._node.stdout is not None
                if not self._node.stdout.readline():
                    raise RuntimeError("the node did not start")
            self.client = SyncDHTClient.open(self.root / STORE, connect_timeout=TIMEOUT_S, timeout=TIMEOUT_S)

    def close(self) -> None:
        with self.step("close"):
            self.client.close()
            if self._node:
                self._node.terminate()
                self._node.wait(TIMEOUT_S)
                self._node = None
        self.mark(Event.PROGRESS, is_durable=True)

    def kill_node(self) -> None:
        """Kills the node, if `serve` is running."""
        if self._node:
            self._node.kill()
            self._node.wait(TIMEOUT_S)
            self._node = None

    def run_command(self, name: str, *arguments: str) -> None:
        with self.step(name):
            command = [*COMMAND, name, *arguments]
            subprocess.run(command, cwd=self.root, check=True, stdout=subprocess.DEVNULL, timeout=TIMEOUT_S)

    def put(self, key: str, size: int) -> None:
        value = self.make_value(size)
        with self.step(f"put of {size} bytes", {key: value}) as step:
            if key.startswith(CHUNKED_PREFIX):
                put_chunked(self.client, key, value)
            else:
                step.versions[key] = self.client.put(key, value)

    def delete(self, key: str) -> None:
        with self.step("delete", {key: None}):
            if key.startswith(CHUNKED_PREFIX):
                delete_chunked(self.client, key)
            else:
                self.client.delete(key)

    def increment(self, key: str) -> None:
        with self.step("incr", increments=[key]):
            self.client.incr(key)

    def transact(self, **sizes: int | None) -> None:
        """Atomically writes a value of the given size to each key. None deletes the key."""
        values = {key: None if size is None else self.make_value(size) for key, size in sizes.items()}

        def write(transaction: SyncTransaction) -> None:
            for key, value in values.items():
                if value is None:
                    transaction.delete(key)
                else:
                    transaction.put(key, value)

        with self.step(f"transaction of {list(sizes.values())} bytes", values):
            self.client.transact(write)

    def snapshot(self, keep: int | None = None) -> None:
        with self.step("snapshot"):
            self.client.snapshot(self.root / BACKUP, keep=keep, max_pause=5)
