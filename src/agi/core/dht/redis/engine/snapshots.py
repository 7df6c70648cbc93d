"""Reads several keys as they were at one instant, without the cost of a transaction.

One request suffices if its result is a snapshot (X18). Otherwise this is a double collect: keys that have the same
version in two reads had it at every instant in between. The first of them may be that of an earlier command (X26). A
few busy keys are read by themselves between two collects, so that only the others must stay unchanged for long.

If those are registers, they may be locked for a round. Plain keys are never locked, because that would make them
registers and slow down all of their later writes. Nor are many registers, because their writers could time out
meanwhile. Instead, the writers pause briefly (redis/engine/starved_reads.py), and the read is refused if that leaves no
gap.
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
from agi.core.dht.redis.engine.starved_reads import PAUSE_S, StarvedReads
from agi.core.dht.redis.engine.wide_writes import OWN_WAIT_S
from agi.core.dht.redis.resp.replies import error_of
from agi.core.dht.transactions import known_versions

CHECKS = 8
WIDE_CHECKS = 2
"""How often a read checks its keys before it delays any writer, if it has at most KEYS_MAX keys and if it has more."""
PAUSED_CHECKS = 8
"""How often it checks them during one pause. The first checks still meet the writes that were in flight."""
REST_FACTOR = 2
"""After a pause that did not help, the writers run for this many times as long."""
HOT_SHARE_MAX = 0.25
HOT_CHECKS = 3
"""The hot keys get this many checks of their own, if they are so few that their collects are quicker."""
READ_MIN_S = 0.25
"""The shortest timeout of a read, however long its command has waited."""
_UNKNOWN = -1
_TOO_BUSY = error_of(
    "LOADING timed out, because these keys keep changing; read fewer at a time, or with GETs if they need not be from "
    "one instant"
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
    """Returns the stored values of distinct keys. They were all current at one instant of the call. Raises
    RedisError, DHTError."""
    store = await session.store()
    writes = store.wide_writes
    await writes.wait_for_own(writes.ahead_of_read(names), session.id)
    core = core_of(store.client)
    now = asyncio.get_running_loop().time
    began = now()
    await writes.wait_for_all(writes.ahead_of_read(names), STEP_S)
    left_s = max(STEP_S, core.timeout_s) - (now() - began)
    read_s = max(READ_MIN_S, min(core.timeout_s, left_s))
    if polled := writes.earlier(names):  # The nodes are busy with the other intents of those writes.
        read_s = OWN_WAIT_S if writes.own(polled, session.id) else max(READ_MIN_S, left_s)

    earlier = [store.last_read.get(name, _UNKNOWN) for name in names] if store.last_read else []
    first = await _Collect.read(core, names, read_s)
    if first.is_snapshot or first.versions() == earlier:
        return first.values()
    _remember(store, first)
    return await _RepeatedRead(store, first, read_s, began + STEP_S).run(session.port.starved_reads)


class _RepeatedRead:
    """Collects keys again and again, until two collects in a row agree."""

    def __init__(self, store: Executor, first: _Collect, read_s: float, until: float) -> None:
        self._store = store
        self._core = core_of(store.client)
        self._names = first.names
        self._before = first
        self._read_s = read_s
        self._until = until
        self._now = asyncio.get_running_loop().time
        self._changed = set(first.names)
        """The keys that changed during the last check."""
        self._hot: set[str] = set()
        """Those of them that also changed during the check before."""
        self._busy_registers: set[str] = set()
        """The registers that have changed since the last pause began."""

    async def run(self, starved_reads: StarvedReads) -> Values:
        values = await self._check_repeatedly(CHECKS if len(self._names) <= KEYS_MAX else WIDE_CHECKS, may_lock=False)
        while values is None:
            rest_s = 0.0
            if self._are_few_registers_busy:
                values = await self._check(may_lock=True)
            else:
                began = self._now()
                self._busy_registers.clear()
                async with starved_reads.pause_writes(self._names):
                    values = await self._check_repeatedly(PAUSED_CHECKS, may_lock=True)
                rest_s = REST_FACTOR * min(PAUSE_S, self._now() - began)
            if values is None:
                if self._left_s <= rest_s:
                    raise _TOO_BUSY
                await asyncio.sleep(rest_s)
        return values

    @property
    def _left_s(self) -> float:
        return self._until - self._now()

    @property
    def _are_few_registers_busy(self) -> bool:
        return self._changed <= self._busy_registers and len(self._busy_registers) <= KEYS_MAX

    async def _check_repeatedly(self, times: int, *, may_lock: bool) -> Values | None:
        for _ in range(times):
            values = await self._check(may_lock=may_lock)
            if values is not None or self._left_s <= 0:
                return values
        return None

    async def _check(self, *, may_lock: bool) -> Values | None:
        """Collects the keys once more. Returns their values, or None if too many have changed."""
        if may_lock and self._are_few_registers_busy and len(self._busy_registers) > 1:
            between = await self._read_busy_registers()
        else:
            between = await self._read_hot_keys()
        after = await _Collect.read(self._core, self._names, self._read_s)
        if after.is_snapshot:
            return after.values()
        before, self._before = self._before, after
        changed = after.changed_since(before)
        if changed <= between.keys():
            return before.values() | between
        self._hot = changed & self._changed
        self._changed = changed
        self._busy_registers |= changed & after.registers()
        return None

    async def _read_hot_keys(self) -> Values:
        """Reads the hot keys at one instant, or none if they are many or keep changing."""
        keys = sorted(self._changed if len(self._changed) == 1 else self._hot)
        if not 0 < len(keys) <= max(1, HOT_SHARE_MAX * len(self._names)):
            return {}
        before = await _Collect.read(self._core, keys, self._read_s)
        if before.is_snapshot:
            return before.values()
        for _ in range(HOT_CHECKS):
            after = await _Collect.read(self._core, keys, self._read_s)
            if after.is_snapshot or not after.changed_since(before):
                return after.values()
            before = after
        return {}

    async def _read_busy_registers(self) -> Values:
        keys = sorted(self._busy_registers)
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
