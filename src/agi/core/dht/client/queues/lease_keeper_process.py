"""The lease keeper: a child process that renews a client's worker leases while that client's interpreter is blocked
(Q16).

It reads its settings from stdin, and shares a table of leases with its parent. It runs as a script and imports only the
standard library until a renewal is overdue, so it normally costs little more than an empty interpreter. That is also
why it cannot use the `system` package.
"""

from __future__ import annotations

import contextlib
import importlib
import json
import mmap
import os
import signal
import site
import sys
import time
from collections.abc import Callable
from typing import Any

SLOTS = 1024
SLOT_SIZE = 2048
TEXT_OFFSET = 64
"""Each slot of the table has eight floats, followed by the lease's key. Slot 0 is the header."""
USED, CONNECT, CONNECTED = range(3)
"""The header's fields: the highest slot in use, whether to connect in advance, and whether that has been tried."""
SERIAL, LEASE_S, RENEWED_AT, DEADLINE, KEPT_AT, KEPT_SERIAL, CHECKED_AT = range(7)
"""A slot's fields. The parent writes a number that identifies the worker (0 if none), the lease's length, its own last
renewal, the latest time limit of a job, and when its event loop last checked the lease. The keeper writes its last
renewal, and for which worker that was."""
OVERDUE = 0.45
"""The fraction of the lease after which the keeper renews it. A responsive worker has done so by 0.4."""
BLOCKED_S = 2.0
LAST_CHANCE_S = 5.0
"""A worker that has checked its lease within BLOCKED_S is probably waiting for a busy cluster, which the keepers of all
workers would slow down further by connecting. Its keeper connects only LAST_CHANCE_S before the lease ends."""
POLL_S = 0.25
POLL_CONNECTED_S = 0.05
CONNECT_S = 10.0
IGNORED_SIGNALS = ("SIGINT", "SIGTERM", "SIGHUP", "SIGUSR1", "SIGUSR2", "SIGXCPU", "SIGBREAK")


def boottime() -> float:
    """The same clock as `system.boottime`."""
    if sys.platform == "win32":
        return time.perf_counter()
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


class LeaseTable:
    """The memory that the two processes share. Each field has one writer, and is written with one aligned store."""

    def __init__(self, descriptor: int) -> None:
        self._memory = mmap.mmap(descriptor, SLOTS * SLOT_SIZE)
        self.header = self.fields(0)

    def fields(self, slot: int) -> memoryview[float]:
        return memoryview(self._memory)[slot * SLOT_SIZE : slot * SLOT_SIZE + TEXT_OFFSET].cast("d")

    def key(self, slot: int) -> str:
        text = self._memory[slot * SLOT_SIZE + TEXT_OFFSET : (slot + 1) * SLOT_SIZE]
        return text.partition(b"\0")[0].decode(errors="replace")

    def set_key(self, slot: int, key: str) -> None:
        text = key.encode().ljust(SLOT_SIZE - TEXT_OFFSET, b"\0")
        self._memory[slot * SLOT_SIZE + TEXT_OFFSET : (slot + 1) * SLOT_SIZE] = text


def kept_at(fields: memoryview[float]) -> float:
    """Returns when the keeper sent its last successful renewal of this lease, or 0."""
    return fields[KEPT_AT] if fields[KEPT_SERIAL] == fields[SERIAL] else 0.0


def watch_parent(pid: int) -> Callable[[], bool]:
    """Returns a function that tells whether the parent is still running."""
    if sys.platform == "win32":  # An orphan keeps its parent's pid there.
        import _winapi

        try:
            parent = _winapi.OpenProcess(_winapi.SYNCHRONIZE, False, pid)
        except OSError:
            return lambda: False
        return lambda: _winapi.WaitForSingleObject(parent, 0) == _winapi.WAIT_TIMEOUT
    return lambda: os.getppid() == pid


def open_table(inherited: int) -> LeaseTable:
    """Opens the table that the parent has passed as `system.shared_as`."""
    if sys.platform == "win32":
        import msvcrt

        inherited = msvcrt.open_osfhandle(inherited, os.O_RDWR)
    return LeaseTable(inherited)


def is_frozen(pid: int) -> bool:
    """Returns whether a process is stopped by a signal or a debugger. Windows has no such state."""
    if sys.platform == "win32":
        return False
    import subprocess  # These would double the start-up time of a keeper that is never needed.
    from pathlib import Path

    try:
        state = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2]
    except OSError:
        state = subprocess.run(["/bin/ps", "-o", "stat=", "-p", str(pid)], capture_output=True, check=False).stdout
    return state.strip()[:1] in (b"T", b"t")


class Keeper:
    """Watches the table, and renews the leases that are overdue."""

    def __init__(self, table: LeaseTable, settings: dict[str, Any]) -> None:
        self._table = table
        self._settings = settings
        self._client: Any = None

    def run(self) -> None:
        """Runs until the parent exits."""
        header = self._table.header
        parent_runs = watch_parent(self._settings["parent"])
        while parent_runs():
            if header[CONNECT] and not header[CONNECTED]:
                self._connect()
                header[CONNECTED] = 1
            for slot in range(1, int(header[USED]) + 1):
                self._keep(slot)
            time.sleep(POLL_CONNECTED_S if header[CONNECT] else POLL_S)  # noqa: TID251  # There is no event loop.

    def _connect(self) -> bool:
        if self._client is None:
            if "agi.core.dht" not in sys.modules:
                site.main()  # The parent skipped this with -S, to save time.
                sys.path[:] = self._settings["path"]
            package = importlib.import_module("agi.core.dht")
            identity = importlib.import_module("agi.core.dht.local_mode.identity")
            if self._settings.get("store", "") not in ("", identity.store_identity(self._settings["addresses"][0])):
                return False  # The directory was replaced.
            client = package.SyncDHTClient(**self._settings["client"])
            with contextlib.suppress(package.DHTError):  # The next poll tries again.
                client.connect(self._settings["addresses"], timeout=CONNECT_S)
                self._client = client
            if self._client is None:
                client.close()
        return self._client is not None

    def _keep(self, slot: int) -> None:
        fields = self._table.fields(slot)
        serial = fields[SERIAL]
        lease_s = fields[LEASE_S]
        key = self._table.key(slot)
        renewed_at = max(fields[RENEWED_AT], kept_at(fields))
        sent = boottime()
        until = renewed_at + self._settings["valid"] * lease_s
        if not serial or not renewed_at + OVERDUE * lease_s <= sent < min(until, fields[DEADLINE]):
            return
        if self._client is None and sent < min(fields[CHECKED_AT] + BLOCKED_S, until - LAST_CHANCE_S):
            return
        if is_frozen(self._settings["parent"]) or not self._connect():
            return
        errors = importlib.import_module("agi.core.dht.errors")
        value = importlib.import_module("agi.core.dht.queues.leases").new_lease(
            self._settings["place"], lease_s, os.urandom(8)
        )
        sent = boottime()
        with contextlib.suppress(errors.DHTError):  # The next poll tries again, until the lease has expired.
            self._client.put(key, value, lease_s, consistency="quorum", timeout=min(lease_s / 4, 5.0))
            if boottime() < until and fields[SERIAL] == serial:
                fields[KEPT_AT] = sent
                fields[KEPT_SERIAL] = serial


def main() -> None:
    # Schedulers signal every process of a job. The leases are needed until the parent has shut down.
    for name in IGNORED_SIGNALS:
        if hasattr(signal, name):
            signal.signal(getattr(signal, name), signal.SIG_IGN)
    settings = json.load(sys.stdin)
    with contextlib.suppress(OSError):  # Inherited pipes and sockets must close when the parent closes them.
        for descriptor in {*map(int, os.listdir("/dev/fd"))} - {0, 1, 2, settings["table"]}:  # noqa: PTH208  # pathlib loads slowly
            os.closerange(descriptor, descriptor + 1)  # This ignores the listing's own, which is already closed.
    Keeper(open_table(settings["table"]), settings).run()


if __name__ == "__main__":
    main()
