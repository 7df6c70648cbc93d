"""Model-based test: every store behaves like a dict under random calls."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, precondition, rule, run_state_machine_as_test
from storage_harness import Site, all_promises, by_token, promise, rec, token, token_of

from agi.core.dht.protocol.formats.record import HEADER, SHRUNK, TOMBSTONE, verify
from agi.core.dht.storage.base import Count, RecordBatch

MIB = 1024 * 1024
SMALL_KEYS = st.sampled_from([b"a", b"b", b"b\0", b"c", b"\xff", b"\0", b"ab", b"abc"])
WRITES = st.dictionaries(
    SMALL_KEYS, st.tuples(st.binary(max_size=4), st.integers(0, 6), st.sampled_from([0, TOMBSTONE, SHRUNK])), max_size=5
)
PROMISES = st.dictionaries(SMALL_KEYS, st.builds(promise, st.integers(0, 9)) | st.just(b""), max_size=3)


class Model(RuleBasedStateMachine):
    """Compares any store with a dict."""

    site: Site

    def __init__(self) -> None:
        super().__init__()
        self.runner = asyncio.Runner()
        self.content: dict[bytes, bytes] = {}
        self.promises: dict[bytes, bytes] = {}
        self.hlc = 0
        self.open()

    def open(self) -> None:
        self.store = self.site.make()
        self.runner.run(self.store.open())

    def teardown(self) -> None:
        self.runner.run(self.store.close())
        self.runner.close()

    @rule(writes=WRITES, purges=st.lists(SMALL_KEYS, max_size=3), promises=PROMISES)
    def apply(
        self, writes: dict[bytes, tuple[bytes, int, int]], purges: list[bytes], promises: dict[bytes, bytes]
    ) -> None:
        self.hlc += 1
        batch = RecordBatch(purges=[key for key in purges if key not in writes], promises=promises)
        for key, (value, expires, flags) in writes.items():
            batch.records[key] = rec(key, value, hlc=self.hlc, expires_ms=expires, flags=flags)
            if key not in self.content:
                batch.inserts.append(key)
        self.runner.run(self.store.apply(batch))
        self.content |= batch.records
        for key in batch.purges:
            self.content.pop(key, None)
        self.promises = {key: packed for key, packed in (self.promises | promises).items() if packed}

    @rule(limit=st.integers(1, 4))
    def load_promises(self, limit: int) -> None:
        assert self.runner.run(all_promises(self.store, limit)) == self.promises

    @rule(keys=st.lists(SMALL_KEYS, max_size=6))
    def get(self, keys: list[bytes]) -> None:
        found = self.runner.run(self.store.get_many(keys))
        assert found == [self.content.get(key) for key in keys]
        for key, record in zip(keys, found, strict=True):
            assert record is None or verify(key, record)

    @rule(start=SMALL_KEYS | st.just(b""), end=SMALL_KEYS | st.none(), limit=st.integers(1, 4), reverse=st.booleans())
    def scan(self, start: bytes, end: bytes | None, limit: int, reverse: bool) -> None:
        items = sorted(self.content.items(), reverse=reverse)
        expected = [item for item in items if start <= item[0] and (end is None or item[0] < end)]
        page = self.runner.run(self.store.scan(start, end, limit, MIB, reverse=reverse))
        assert (page.items, page.complete) == (expected[:limit], len(expected) <= limit)

    @rule(low=SMALL_KEYS, high=SMALL_KEYS, limit=st.integers(1, 4), after=st.none() | SMALL_KEYS)
    def scan_tokens(self, low: bytes, high: bytes, limit: int, after: bytes | None) -> None:
        first = token(low)
        last = token(high)
        expected = [
            (key, record)
            for key, record in by_token(self.content)
            if first <= token(key) <= last and (after is None or token_of(key) + key > token_of(after) + after)
        ]
        page = self.runner.run(self.store.scan_tokens(first, last, limit, after))
        assert (page.items, page.complete) == (expected[:limit], len(expected) <= limit)

    @rule(before=st.integers(0, 8), limit=st.integers(1, 9))
    def expired(self, before: int, limit: int) -> None:
        unshrunk = {key: record for key, record in self.content.items() if not record[16] & SHRUNK}
        expiries = {key: int.from_bytes(record[32:40], "big") for key, record in unshrunk.items()}
        due = sorted((expires, key) for key, expires in expiries.items() if 0 < expires < before)
        found = self.runner.run(self.store.expired(before, limit))
        assert found == [(key, self.content[key][:HEADER]) for _, key in due[:limit]]

    @rule()
    def count(self) -> None:
        assert self.runner.run(self.store.count()) == Count(len(self.content), True)

    @precondition(lambda self: self.site.keeps)
    @rule()
    def reopen(self) -> None:
        self.runner.run(self.store.close())
        self.open()


@pytest.mark.real_time
@pytest.mark.long
def test_a_store_behaves_like_a_dict(site: Site, tmp_path: Path) -> None:
    class Fresh(Model):
        def __init__(self) -> None:
            self.site = Site(site.kind + " sealed" * site.sealed + " files" * site.files, tmp_path, site.redis_url)
            super().__init__()

    examples = 5 if site.sealed else {"memory": 150, "rocksdb": 20, "redis": 30}[site.kind]
    run_state_machine_as_test(
        Fresh,
        settings=settings(max_examples=examples, stateful_step_count=25, suppress_health_check=list(HealthCheck)),
    )
