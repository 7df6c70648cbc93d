"""Takes backups during the faults. Afterwards it restores one, and checks the bank's total and the jobs."""

from __future__ import annotations

import asyncio
import contextlib
from pathlib import Path
from typing import NamedTuple

from agi.core.dht.backup.directory import BackupDirectory
from agi.core.dht.backup.reader import open_snapshot
from agi.core.dht.backup.restore import restore_directory
from agi.core.dht.client import DHTClient
from agi.core.dht.errors import DHTError
from agi.core.dht.runtime.tasks import first_of
from lab.chaos.auditor import PromiseChecker, PromiseKind
from lab.chaos.bank import ACCOUNTS, MONEY
from lab.chaos.jobs import JobCounter, drain, queue_of
from lab.chaos.report import RunJournal

EVERY_S = 5.0


class TakenBackup(NamedTuple):
    """A snapshot, and the jobs that it must have: those added before it began and not completed when it ended."""

    name: str
    members: int
    jobs: set[str]


class BackupTaker:
    def __init__(
        self, directory: Path, client: DHTClient, jobs: JobCounter, auditor: PromiseChecker, journal: RunJournal
    ) -> None:
        self._backup = directory / "backup"
        self._restored = directory / "restored"
        self._client = client
        self._jobs = jobs
        self._auditor = auditor
        self._journal = journal
        self._taken: list[TakenBackup] = []

    async def run(self, stop: asyncio.Event) -> None:
        await first_of(self._repeat(), stop.wait())

    async def _repeat(self) -> None:
        while True:
            await asyncio.sleep(EVERY_S)
            with contextlib.suppress(DHTError):  # Faults and membership changes may prevent a snapshot.
                await self._take(max_pause=1.0)

    async def _take(self, max_pause: float) -> None:
        added = self._jobs.added()
        taken = await self._client.snapshot(self._backup, max_pause=max_pause)
        members = len(taken["nodes"]) + len(taken["absent"])
        self._taken.append(TakenBackup(taken["name"], members, added - self._jobs.completed().keys()))
        self._journal.line("snapshot", **taken)

    async def ensure_one(self) -> None:
        """Takes a snapshot if the faults prevented all of them. Call it before the queue is drained."""
        if not self._taken:
            await self._take(max_pause=5.0)

    def _restore(self, name: str) -> None:
        with contextlib.closing(BackupDirectory(self._backup).open()) as backup:
            manifest = backup.manifest(name)
            backup.check_files(manifest, set())
            with open_snapshot(backup, manifest) as snapshot:
                restore_directory(snapshot, self._restored, None)

    async def judge(self) -> None:
        """Restores a snapshot, preferably of more nodes than replicas, where no one checkpoint has all keys."""
        chosen = max(self._taken, key=lambda taken: (taken.members > 3, len(taken.jobs)))
        await asyncio.to_thread(self._restore, chosen.name)
        async with DHTClient.open(self._restored, timeout=30.0) as client:
            money = sum(int(value or 0) for value in (await client.get_many(ACCOUNTS)).values())
            lost = chosen.jobs - (await drain(queue_of(client))).keys()
        where = f"snapshot {chosen.name}"
        now = self._journal.now
        if money != MONEY * len(ACCOUNTS):
            self._auditor.found(PromiseKind.TORN, where, f"the total is {money}, not {MONEY * len(ACCOUNTS)}", now)
        if lost:
            self._auditor.found(PromiseKind.LOST, where, f"{len(lost)} of {len(chosen.jobs)} jobs are missing", now)
        figures = self._journal.figures
        figures["snapshots"] = len(self._taken)
        figures["restored_members"] = chosen.members
        figures["restored_jobs"] = len(chosen.jobs)
