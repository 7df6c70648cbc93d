"""The swarm's mutants. Those in MUTANTS, mostly bugs of released versions, take a mix of features to expose."""

from __future__ import annotations

import contextlib
import sys
from unittest import mock

from agi.core.dht.coordinator.coordinator import replied
from agi.core.dht.errors import AccessDenied
from agi.core.dht.jobs import backup
from agi.core.dht.membership.bootstrap import Bootstrapper
from agi.core.dht.node.auth.role_table import RoleTable
from agi.core.dht.node.garbage import orphan_gc
from agi.core.dht.parts.stream_cursor import Cursor
from agi.core.dht.protocol.formats.record import FLAGS, TOMBSTONE
from agi.core.dht.repair.merkle_index import MerkleIndex
from agi.core.dht.repair.restore import Restorer
from agi.core.dht.replica import live_scan
from agi.core.dht.replica.committer import Committer
from agi.core.dht.replica.identity import Ledger
from agi.core.dht.replica.sparse_ranges import SparseRanges
from agi.core.dht.replica.tallies import Tallies
from agi.core.dht.transactions.key_locks import KeyLocks
from agi.core.dht.watch import reassembly
from lab.swarm import features, incidents, keys, streams
from lab.swarm.incidents import IncidentPlan
from lab.swarm.queue_backups import dump_queue
from lab.swarm.run import Calm, run_swarm

SEEDS_MAX = 400


def parked_while_idle():
    """A reply waits for the next sync although none is pending, and all later writes queue behind it."""
    park = Committer.park

    def always_park(self, reply):
        if self.idle and self.error is None:
            self._open.replies.append(reply)
        else:
            park(self, reply)

    return mock.patch.object(Committer, "park", always_park)


def intents_skipped_by_scans():
    """X2: a scan skips a tombstone although it carries a write intent."""
    is_dead = live_scan.is_dead_register
    return mock.patch.object(
        live_scan, "is_dead_register", lambda record, cutoff_ms: record[FLAGS] & TOMBSTONE or is_dead(record, cutoff_ms)
    )


def denied_lock_counts():
    """X7: a key counts as locked although the lock was denied, so its reads are never validated."""
    take = KeyLocks._wait_for_lock

    async def count_anyway(self, key):
        try:
            return await take(self, key)
        except AccessDenied:
            self._intents.keys[key] = None
            raise

    return mock.patch.object(KeyLocks, "_wait_for_lock", count_anyway)


def roles_assumed_current():
    """A node that has just joined denies users whose roles it has not fetched yet."""
    return mock.patch.object(RoleTable, "_is_current", lambda self: True)


def stale_tallies():
    """N2: a write leaves the cached count of its range."""
    return mock.patch.object(Tallies, "_note_write", lambda self, batch: None)


def writes_not_listed():
    """N3: a write into a sparse range does not list its key."""
    return mock.patch.object(SparseRanges, "touch", lambda self, keys: None)


MUTANTS = {
    writes_not_listed: (keys.come_and_go,),
    stale_tallies: (keys.count, keys.put, keys.delete),
    parked_while_idle: (keys.scan, keys.delete, keys.put),
    intents_skipped_by_scans: (keys.scan, keys.transact),
    denied_lock_counts: (features.transfer,),
    roles_assumed_current: (keys.reconnect, keys.get),
}
"""Each mutant, with the calls that expose it. The test suite mixes only those, which takes far fewer seeds."""
PROFILES = {roles_assumed_current: Calm.GROWING}
"""The profiles of the mutants that only one kind of cluster exposes."""


def unfolded_trees_saved():
    """H3: a clean stop saves Merkle trees that lack the latest writes."""
    freeze = MerkleIndex.freeze

    async def forgetful(self):
        self.trees.pending.clear()
        return await freeze(self)

    return mock.patch.object(MerkleIndex, "freeze", forgetful)


@contextlib.contextmanager
def nothing_restored():
    """H4: damaged records are never replaced. The check gives up early, because retries are costly."""
    with (
        mock.patch.object(Restorer, "_still_damaged", lambda self, records: {}),
        mock.patch.object(incidents, "HEAL_S", 15),
    ):
        yield


def running_jobs_not_dumped():
    """Q17: a dump omits the jobs that workers have taken."""
    return mock.patch.object(backup, "_remove_workers", lambda head: head.taken.clear() or head.again.clear())


def manifests_delivered():
    """A watch delivers the manifest of a Redis collection instead of the collection."""
    return mock.patch.object(reassembly, "MANIFESTS", ())


def restored_taken_for_empty():
    """I4: a restored directory forms a cluster with empty nodes."""
    return mock.patch.object(Ledger, "restored_snapshot_name", mock.AsyncMock(return_value=""))


def restore_not_inherited():
    """B7: a node that joins during a restore does not know of it."""
    return mock.patch.object(Bootstrapper, "_store_restore_state", mock.AsyncMock())


def truncated_reads_end_sweeps():
    """The collectors give up on chunks that do not fit one reply."""

    async def read_once(get, request, trace):
        return (await replied(get, request, trace)).records

    return mock.patch.object(orphan_gc, "read_records", read_once)


def stream_offsets_skipped():
    """E6: a reader whose events have been dropped continues with the oldest one."""
    walk = Cursor._walk

    def skipping(self, head):
        self.after = max(self.after, head.dropped)
        return walk(self, head)

    return mock.patch.object(Cursor, "_walk", skipping)


CHECKED = {
    stream_offsets_skipped: ("model", (streams.append, streams.read_events), IncidentPlan()),
    truncated_reads_end_sweeps: ("garbage", (features.large,), IncidentPlan()),
    restored_taken_for_empty: ("restore", (keys.put,), IncidentPlan(restore=True)),
    restore_not_inherited: ("restore", (keys.put,), IncidentPlan(restore=True)),
    unfolded_trees_saved: ("trees", (keys.put,), IncidentPlan(restarts=True)),
    nothing_restored: ("damage", (keys.put, keys.get), IncidentPlan(damage=True)),
    running_jobs_not_dumped: ("model", (features.add_jobs, features.take_jobs, dump_queue), IncidentPlan()),
    manifests_delivered: ("model", (keys.put_redis_list, keys.watch), IncidentPlan()),
}
"""Mutants that show that a check works: each with that check, and the calls and incidents that it needs."""
NEEDED_CONSTANTS = {
    truncated_reads_end_sweeps: {"types.BATCH_BYTES_MAX": 512, "client.api.large_values.CHUNK_BYTES": 1000},
}
"""The constants without which a mutant of CHECKED has no effect. Few seeds would draw them together."""


def hunt(mutant, seeds=range(1, SEEDS_MAX + 1), **chosen):
    """Returns the report of the first seed that fails with the mutant and passes without it, or None. `chosen` are
    arguments of `run_swarm`."""
    for seed in seeds:
        with mutant():
            report = run_swarm(seed, **chosen)
        if report.findings:
            assert not run_swarm(seed, **chosen).findings, f"seed {seed} fails without the mutant too"
            return report
    return None


def main():
    """Prints how many seeds of the whole mix each mutant takes."""
    reports = []
    for mutant in MUTANTS:
        report = hunt(mutant, profile=PROFILES.get(mutant))
        reports.append(report)
        caught = "MISSED" if report is None else f"seed {report.seed}: {str(report.findings[0])[:150]}"
        print(f"{mutant.__name__:26} {caught}", flush=True)
    return int(None in reports)


if __name__ == "__main__":
    sys.exit(main())
