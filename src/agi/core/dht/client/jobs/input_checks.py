"""Reads the dependencies of the stored jobs that a submission meets, to find those that no longer follow from them
(J17, J21)."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Mapping, Sequence

from agi.core.dht.client.api.transactions import Transaction, run_of
from agi.core.dht.client.jobs.keyed import Comparison
from agi.core.dht.jobs.gates import Dependency, Gate, failures_among, read_gates, read_permitted
from agi.core.dht.jobs.origins import Finding, compare, found_in
from agi.core.dht.jobs.records import JobRecord, Phase, record_of
from agi.core.dht.queues.keys import QueueKeys
from agi.core.dht.queues.store import QueueStore
from agi.core.dht.types import encode_key

next_serial = itertools.count().__next__
"""Orders the attempts and the submissions of this process, which tells a job's children from the jobs that it finds."""


class InputCheck:
    """One check of stored jobs whose records have just been read. It reads their dependencies afterwards, so that a job
    which has merely advanced in between does not look changed.

    Args:
        submitted: the submission's `after`, with the digests.
        tx: the transaction of the submission, which may have replaced dependencies already.
    """

    def __init__(
        self, store: QueueStore, keys: QueueKeys, submitted: Sequence[tuple[Dependency, bytes]], tx: Transaction | None
    ) -> None:
        self._store = store
        self._keys = keys
        self._submitted = submitted
        self._after = [job for job, _ in submitted]
        self._tx = tx
        self._known: dict[Dependency, JobRecord | None] = {}

    async def run(self, comparison: Comparison, olds: Mapping[bytes, JobRecord]) -> None:
        """Notes in the comparison what it finds. `olds` has the stored record for the entry of each new job."""
        for old in olds.values():
            comparison.findings.pop(old.entry, None)
        alike = {job: old for job, old in olds.items() if old.stage and comparison.has_own_inputs(job, old)}
        finished = {job: old for job, old in alike.items() if old.result and old.origin}
        started = [old for old in alike.values() if comparison.reruns and _has_passed_gate(old)]
        reports = [old for old in alike.values() if old.failures]
        if finished or started or reports or any(old.inputs != comparison.inputs[job] for job, old in alike.items()):
            await self._read(self._after)
            comparison.lacks_dependency = None in self._known.values()
        if reports and not comparison.lacks_dependency:
            failures = failures_among(self._after, self._known)
            comparison.outdated.update(old.entry for old in reports if old.failures != failures)

        await self._read(job for old in finished.values() if old.origin for job in found_in(old.origin))
        for job, old in finished.items():
            assert old.inputs is not None
            assert old.origin is not None
            is_as_submitted = old.inputs.upstream == comparison.inputs[job].upstream
            finding = compare(old.origin, self._submitted, self._known, is_as_submitted=is_as_submitted)
            comparison.findings[old.entry] = finding

        gates: dict[bytes, Gate] = {}
        async for found in read_gates(self._store, self._keys, [old.entry for old in started if old.attempts]):
            gates |= {entry: gate for entry, gate in found.items() if gate.found}
        await self._read(job for gate in gates.values() for job in gate.found)
        for old in started:
            if self._has_lost_input(old, gates.get(old.entry)):
                comparison.findings[old.entry] = Finding.OPEN

    def _has_lost_input(self, job: JobRecord, gate: Gate | None) -> bool:
        """Returns whether an unfinished job would fail on an input that was replaced, or that runs again."""
        children = set() if gate is None else set(gate.children)
        for dependency, digest in self._submitted if gate is None else gate.inputs:
            if dependency in children or (record := self._known.get(dependency)) is None:
                continue
            seen = record.restored() if job.phase is Phase.RUNNING else record  # It reads a withheld result.
            if record.differs_from(digest) or (seen.is_pending and not job.is_gated):
                return True
        return False

    async def _read(self, jobs: Iterable[Dependency]) -> None:
        unread = {job for job in jobs if job not in self._known}
        self._known |= dict.fromkeys(unread) | await read_permitted(self._store, unread)
        written = {} if self._tx is None else run_of(self._tx).written
        for job in unread if written else ():
            if (new := written.get(encode_key(job.record_key))) is not None:
                self._known[job] = None if new.value is None else record_of(new.value)


def _has_passed_gate(record: JobRecord) -> bool:
    """Returns whether an unfinished job has entered its lane, even if it has postponed itself since."""
    return record.is_pending and record.earlier is None and (record.attempts > 0 or not record.is_gated)
