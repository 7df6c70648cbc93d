"""Reads several keys without seeing half of a transaction, and without the cost of one.

One request suffices if its result is a snapshot (X18). Otherwise this is a double collect: keys that have the same
version in two reads had it at every instant in between. The first of them may be that of an earlier command (X26).

If keys keep changing, the read settles for a snapshot of its registers. No transaction has written the other keys,
because it would have made them registers. Locking them would do the same, and slow down all of their later writes.

A few busy registers are read together between two collects. That may lock them for a round, but is the only way to read
two hot counters at one instant. More are never locked, because their writers could time out meanwhile. Instead, this
port's own writes of them pause briefly (redis/engine/starved_reads.py), and the read is refused if that does not help.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from functools import partial
from typing import NamedTuple, TypeAlias

from agi.core.dht.client import Transaction
from agi.core.dht.client.extension import AdapterTransaction, ClientCore, core_of, read_with_tombstones
from agi.core.dht.protocol.formats.record import ABSENT_FLAGS, FLAGS, HEADER, REGISTER, WRITER, hlc_of
from agi.core.dht.protocol.registers.transaction_terms import KEYS_MAX, ReadValue
from agi.core.dht.redis.engine.executor import STEP_S, Executor
from agi.core.dht.redis.engine.session import Session
from agi.core.dht.redis.resp.replies import error_of
from agi.core.dht.runtime.backoff import Backoff
from agi.core.dht.transactions import known_versions

EXACT_CHECKS = 8
WIDE_EXACT_CHECKS = 2
"""How often a read tries for a snapshot of all of its keys, if it has at most KEYS_MAX and if it has more."""
RETRY_MIN_S = 0.001
RETRY_MAX_S = 0.05
"""The pauses between the later checks, which would otherwise compete with the writers."""
READ_MIN_S = 0.25
"""The shortest timeout of a read, however long its command has waited."""
_UNKNOWN = -1
_TOO_BUSY = error_of(
    f"LOADING timed out, because these keys keep changing; read at most {KEYS_MAX} such keys in one command"
)

Version: TypeAlias = int | bytes | None
"""A value's version, or the tombstone of an absent key, which shows if it was created and deleted again (X7)."""
Values: TypeAlias = dict[str, bytes | None]


class _Collect(NamedTuple):
    """One read of all keys."""

    names: Collection[str]
    records: list[bytes | None]
    is_snapshot: bool

    @classmethod
    async def read(cls, core: ClientCore, names: Collection[str], seconds: float) -> _Collect:
        keys = [name.encode() for name in names]
        records, is_snapshot = await read_with_tombstones(core, keys, seconds)
        return cls(names, records, is_snapshot or len(keys) < 2)

    def values(self) -> Values:
        return {
            name: None if record is None or record[FLAGS] & ABSENT_FLAGS else record[HEADER:]
            for name, record in zip(self.names, self.records, strict=True)
        }

    def versions(self) -> list[Version]:
        return [each if each is None or each[FLAGS] & ABSENT_FLAGS else hlc_of(each) for each in self.records]

    def changed_since(self, earlier: _Collect) -> set[str]:
        compared = zip(self.names, earlier.versions(), self.versions(), strict=True)
        return {name for name, old, new in compared if old != new}

    def registers(self) -> set[str]:
        """Returns the keys that are under consensus. A register is read as it is stored, or without a writer."""
        records = zip(self.names, self.records, strict=True)
        return {name for name, each in records if each and (each[FLAGS] & REGISTER or not any(each[WRITER]))}


async def read_snapshot(session: Session, names: Collection[str]) -> Values:
    """Returns the stored values of distinct keys. Those of the registers were all current at one instant of the call,
    and so were the others unless they kept changing. Raises RedisError, DHTError."""
    store = await session.store()
    await store.wide_writes.wait_for_own(names, session.id)
    core = core_of(store.client)
    now = asyncio.get_running_loop().time
    began = now()
    await store.wide_writes.wait_for_earlier(names, STEP_S)
    left_s = max(STEP_S, core.timeout_s) - (now() - began)
    read_s = max(READ_MIN_S, min(core.timeout_s, left_s))

    earlier = [store.last_read.get(name, _UNKNOWN) for name in names] if store.last_read else []
    first = await _Collect.read(core, names, read_s)
    if first.is_snapshot or first.versions() == earlier:
        return first.values()
    _remember(store, first)
    return await _RepeatedRead(store, first, read_s, began + STEP_S).run()


class _RepeatedRead:
    """Collects keys again and again, until two collects in a row agree."""

    def __init__(self, store: Executor, first: _Collect, read_s: float, until: float) -> None:
        self._store = store
        self._core = core_of(store.client)
        self._names = first.names
        self._before = first
        self._read_s = read_s
        self._until = until
        self._exact_checks_left = EXACT_CHECKS if len(first.names) <= KEYS_MAX else WIDE_EXACT_CHECKS
        self._busy: set[str] = set()
        """The keys that have changed. After the exact checks, only the registers among them."""
        self._pause: asyncio.Future[None] | None = None

    async def run(self) -> Values:
        backoff = Backoff(RETRY_MIN_S, RETRY_MAX_S, self._core.rng)
        try:
            while (values := await self._check()) is None:
                if self._exact_checks_left < 0 and self._left_s <= 0:
                    raise _TOO_BUSY
                if self._exact_checks_left <= 0 and len(self._busy) > KEYS_MAX:
                    self._busy.clear()
                    self._pause = self._pause or self._store.starved_reads.add(self._names)
                    await asyncio.sleep(backoff.next_s())
            return values
        finally:
            if self._pause is not None:
                self._pause.cancel()

    @property
    def _left_s(self) -> float:
        return self._until - asyncio.get_running_loop().time()

    async def _check(self) -> Values | None:
        """Collects the keys once more. Returns their values, or None if too many have changed."""
        between = await self._read_busy_keys()
        after = await _Collect.read(self._core, self._names, self._read_s)
        if after.is_snapshot:
            return after.values()
        before, self._before = self._before, after
        changed = after.changed_since(before) - between.keys()
        self._busy |= changed
        self._exact_checks_left -= 1
        if self._exact_checks_left <= 0:
            registers = after.registers()
            changed &= registers
            self._busy &= registers
        return None if changed else before.values() | between

    async def _read_busy_keys(self) -> Values:
        """Reads the busy keys at one instant, or none if that could lock keys that must not be locked."""
        keys = sorted(self._busy)
        if len(keys) == 1:
            return (await _Collect.read(self._core, keys, self._read_s)).values()
        is_pausing = self._pause is not None and not self._pause.done()
        if not keys or self._exact_checks_left > 0 or is_pausing:
            return {}
        seconds = max(self._read_s, self._left_s)
        found = await self._store.client.transact(partial(_read_versions, keys=keys), timeout=seconds)
        return {name: each.value for name, each in zip(keys, found, strict=True)}


def _remember(store: Executor, collect: _Collect) -> None:
    """Keeps the versions of a read, so that the next one needs no second collect if it finds the same."""
    if len(store.last_read) + len(collect.names) > known_versions.KEYS_MAX:
        store.last_read.clear()
    if len(collect.names) <= known_versions.KEYS_MAX:
        store.last_read.update(zip(collect.names, collect.versions(), strict=True))


async def _read_versions(tx: Transaction, keys: list[str]) -> list[ReadValue]:
    return await AdapterTransaction(tx).read_versions(keys)
