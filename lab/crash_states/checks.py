"""Checks one directory that a power loss has left. It must be the working directory, as it was for the workload."""

from __future__ import annotations

import random
import time
from pathlib import Path

from agi.core.dht import DHTError, SyncDHTClient
from lab.crash_states.driver import TIMEOUT_S
from lab.crash_states.history import Expectation
from lab.crash_states.layout import AUDIT, BACKUP, KEY_FILE, LOCK, QUEUE, RESTORED, STORE, STREAM, read_cut_files
from lab.crash_states.marks import CHUNKED_PREFIX, EVENT_PREFIX, JOB_PREFIX, digest, job_key
from lab.crash_states.processes import OpenError, open_store, run_command
from lab.crash_states.recording import Recording
from lab.crash_states.states import State

RECOVERY_ADVICE = "open it once for writing"

Values = dict[str, str]
"""The digest of each key that exists."""


class Violation(Exception):
    """The store has broken a guarantee."""


def check(root: Path, recording: Recording, state: State, *, thorough: bool) -> None:
    """Raises Violation, OpenError or DHTError unless the store recovers from this state as it must."""
    expected = recording.history.expect(state.marks)
    if "snapshot" in expected.ended:
        _require_success("a finished backup is unusable", "verify-backup", BACKUP)
    if "restore" in expected.began:
        _check_restore(root, expected)
        return
    if "key-file" in expected.began and "key-file" not in expected.ended:
        _check_key_file()

    store = root / STORE
    # The sync mode does not affect the recovery, and local mode opens faster than `serve`.
    settings = [setting for setting in expected.settings if "wal_sync" not in setting]
    if thorough and "open" in expected.ended and not settings:
        _check_read_only(store)
    with open_store(store, settings) as client:
        _check_data(client, expected)
        if thorough or "snapshot" in expected.began:
            client.snapshot(root / BACKUP, keep=1, max_pause=5)
        recovered = _read_values(client, expected.keys) if thorough else {}
    if not recording.cut_files <= read_cut_files(store):
        raise Violation("the bytes that the recovery cut are lost")
    if AUDIT in settings and not _has_audit_hole(state):
        _require_success("the audit log fails its check", "audit", "verify", f"{STORE}/audit")
    if thorough:
        _require_success("a backup of the recovered store is unusable", "verify-backup", BACKUP)
        with open_store(store, settings) as client:
            if _read_values(client, expected.keys) != recovered:
                raise Violation("the data changed at the next start")


def _require_success(problem: str, *arguments: str) -> None:
    error = run_command(*arguments)
    if error:
        raise Violation(f"{problem}: {error}")


def _has_audit_hole(state: State) -> bool:
    """`audit verify` rightly reports a hole in the unsynced lines, since it cannot be told from tampering."""
    return any(content.has_hole for path, content in state.tree if content and path.startswith(f"{STORE}/audit/"))


def _check_restore(root: Path, expected: Expectation) -> None:
    """An interrupted restore must either be complete or succeed when it is run again."""
    error = ""
    if "restore" not in expected.ended:
        error = run_command("restore", BACKUP, "--into", RESTORED)
    try:
        with open_store(root / RESTORED, []) as client:
            _check_data(client, expected)
    except (Violation, OpenError) as violation:
        if error:
            raise Violation(f"{violation}; restoring again: {error}") from None
        raise


def _check_key_file() -> None:
    """An interrupted `key-file` must either have left a usable file or succeed when it is run again."""
    error = run_command("key-file", KEY_FILE)
    if error and run_command("key-file", KEY_FILE, "--rotate"):
        raise Violation(f"the key file can be neither created nor used: {error}")


def _read_files(store: Path) -> dict[str, bytes]:
    return {str(path.relative_to(store)): path.read_bytes() for path in store.rglob("*") if path.is_file()}


def _check_read_only(store: Path) -> None:
    before = _read_files(store)
    try:
        SyncDHTClient.open(store, read_only=True).close()
    except DHTError as error:
        if RECOVERY_ADVICE not in str(error):
            raise Violation(f"does not open read-only: {type(error).__name__}: {error}") from None
    after = _read_files(store)
    changed = {name for name, _ in before.items() ^ after.items()}
    if changed:
        raise Violation(f"a read-only open changed {sorted(changed)}")


def _read_values(client: SyncDHTClient, keys: list[str]) -> Values:
    """Reads the keys. If some of them stand for jobs, this empties the queue."""
    values: dict[str, bytes | None] = {}
    for key in keys:
        if key.startswith(CHUNKED_PREFIX):
            values[key] = client.get(key, consistency="linearizable")
        elif not key.startswith((JOB_PREFIX, EVENT_PREFIX)):
            values[key] = client.get(key)
    if any(key.startswith(JOB_PREFIX) for key in keys):
        for body in _take_jobs(client):
            values[job_key(body)] = body
    if any(key.startswith(EVENT_PREFIX) for key in keys):
        values |= _read_events(client)
    digests = {key: digest(value) for key, value in values.items()}
    return {key: value for key, value in digests.items() if value is not None}


def _read_events(client: SyncDHTClient) -> dict[str, bytes]:
    values = [event.value for event in client.stream(STREAM).read() if not event.begins]
    numbers = [value[0] for value in values]
    if numbers != sorted(set(numbers)):
        raise Violation(f"events are repeated or out of order: {numbers}")
    return {f"{EVENT_PREFIX}{value[0]}": value for value in values}


def _take_jobs(client: SyncDHTClient) -> list[bytes]:
    jobs = client.queue(QUEUE, lease=30)
    bodies: list[bytes] = []
    deadline = time.monotonic() + 20
    while True:
        status = jobs.status()
        if not status.waiting and not status.running:
            return bodies
        job = jobs.take(timeout=1)
        if job is not None:
            bodies.append(job.body)
            job.done()
        elif time.monotonic() > deadline:
            raise Violation(f"a job cannot be taken: {status}")


def _check_data(client: SyncDHTClient, expected: Expectation) -> None:
    found = _read_values(client, expected.keys)
    if frozenset(found.items()) not in expected.allowed:
        raise Violation(_explain(found, expected))
    _check_versions(client, found, expected)
    if expected.token:
        with client.lock(LOCK, ttl=1, timeout=TIMEOUT_S / 2) as lock:
            if lock.token <= expected.token:
                raise Violation("a fencing token went back")


def _explain(found: Values, expected: Expectation) -> str:
    """Says how the data differs from all that is allowed."""
    allowed = [dict(data) for data in expected.allowed]

    def is_allowed(keys: list[str]) -> bool:
        return any(all(found.get(key) == values.get(key) for key in keys) for values in allowed)

    wrong = [key for key in sorted({*expected.keys, *found}) if not is_allowed([key])]
    if wrong:
        key = wrong[0]
        may_exist = any(key in values for values in allowed)
        problem = "an acknowledged write is lost" if may_exist else "a deleted key is back"
        return f"{problem}: {key} is {found.get(key)} ({len(wrong)} keys are wrong)"
    if not all(map(is_allowed, expected.transactions)):
        return "half of a transaction"
    return "a write is lost, but a later one is there"


def _check_versions(client: SyncDHTClient, found: Values, expected: Expectation) -> None:
    """Versions must not go back, and the store must take a large write and conditional writes."""
    new_version = client.put("after", random.Random(0).randbytes(20_000))
    if new_version <= max(expected.versions.values(), default=0):
        raise Violation("a version went back: a new write")
    for key, value in found.items():
        if key.startswith((CHUNKED_PREFIX, JOB_PREFIX, EVENT_PREFIX)):
            continue
        entry = client.get_entry(key)
        if entry is None or digest(entry.value) != value:
            raise Violation(f"a value changed between two reads: {key}")
        if entry.version < expected.versions.get((key, value), 0):
            raise Violation(f"a version went back: {key}")
        client.put(key, entry.value, if_version=entry.version)
