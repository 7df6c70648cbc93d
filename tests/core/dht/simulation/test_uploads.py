"""Uploads keep their chunks on both routes (lab/workloads/uploads.py), and the checks see when they do not."""

import re
from collections import Counter
from unittest.mock import patch

import pytest

from agi.core.dht.uploads.upload import ChunkUpload
from lab.workloads.uploads import ROUTES, run_uploads

SEEDS = range(60)


def test_both_routes_store_whole_values():
    """It runs until an upload on each route has lost its chunks, and another has outlasted its lease."""
    wanted = [f"{route} uploads {what}" for route in ROUTES for what in ("collected", "past their lease")]
    counts = Counter()
    for seed in SEEDS:
        report = run_uploads(seed)
        assert not report.findings, str(report)
        counts.update(report.counts)
        if all(counts[name] for name in wanted):
            return
    pytest.fail(f"one of {wanted} never happened: {counts}")


def test_a_seed_of_uploads_replays():
    assert run_uploads(1).hash == run_uploads(1).hash != ""


async def commit_without_deadline(upload, write):
    return await write(0, 0)


class ShortLivedStore:
    """Stores chunks for half of their TTL, without telling the upload."""

    def __init__(self, store):
        self.store = store

    def __getattr__(self, name):
        return getattr(self.store, name)

    def put(self, items, ttl_s, level):
        return self.store.put(items, ttl_s and ttl_s / 2, level)


def halve_the_ttl(upload, store, *arguments, real=ChunkUpload.__init__, **options):
    real(upload, ShortLivedStore(store), *arguments, **options)


async def commit_and_forget(upload, writing):
    return await writing


MUTANTS = {
    "no deadline": ("value", "commit", commit_without_deadline, "long pause"),
    "no renewal": ("error", "_schedule_renewal", lambda upload: None, "idle"),
    "discard after an unknown outcome": ("value", "_try_commit", commit_and_forget, "late replies|cancellation"),
    "short-lived chunks": ("expiry", "__init__", halve_the_ttl, "[a-z ]+"),
}
"""The check that catches each mutant, the method that it replaces, and the faults that reveal it."""


@pytest.mark.mutation
@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize("name", MUTANTS)
def test_the_checks_catch_a_faulty_upload(name, route):
    check, method, mutant, fault = MUTANTS[name]
    cause = re.compile(rf"{route} upload of \w+ \(({fault}) ")
    with patch.object(ChunkUpload, method, mutant):
        firsts = (found for seed in SEEDS for found in run_uploads(seed).findings[:1])
        assert any(found.check == check and cause.search(str(found)) for found in firsts)
