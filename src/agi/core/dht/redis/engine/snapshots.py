"""Reads several keys as they were at one instant, without the cost of a transaction.

One request suffices if its result is a snapshot (X18). Otherwise this is a double collect: keys that have the same
version in two reads had it at every instant in between. The first of them may be that of an earlier command (X26). Only
the keys that did change are read in a transaction, and the others are checked again afterwards, so a busy key does not
make a wide read lock all of its keys.
"""

from __future__ import annotations

from collections.abc import Collection
from functools import partial
from typing import TypeAlias

from agi.core.dht.client.extension import ABSENT_FLAGS, core_of, read_versions, read_with_tombstones
from agi.core.dht.protocol.formats.record import FLAGS, HEADER, hlc_of
from agi.core.dht.redis.engine.executor import STEP_S, Executor
from agi.core.dht.transactions import known_versions
from agi.core.dht.transactions.attempt import KEYS_MAX

CHECKS_MAX = 4
"""How often the keys are compared with their first read."""
_UNKNOWN = -1

Version: TypeAlias = int | bytes | None
"""A value's version, or the tombstone of an absent key, which shows if it was created and deleted again (X7)."""


class TooBusy(Exception):  # control flow, not an error
    """So many of the keys keep changing that only a transaction over all of them can read them."""


async def read_snapshot(store: Executor, names: Collection[str]) -> dict[str, bytes | None]:
    """Returns the stored values of distinct keys at one instant of the call. Raises TooBusy, DHTError."""
    await store.wide_writes.wait_for_earlier(names)
    core = core_of(store.client)
    keys = [name.encode() for name in names]
    known = store.last_read
    earlier = [known.get(key, _UNKNOWN) for key in keys] if known else []
    records, is_snapshot = await read_with_tombstones(core, keys, core.timeout_s)
    values = {
        name: None if record is None or record[FLAGS] & ABSENT_FLAGS else record[HEADER:]
        for name, record in zip(names, records, strict=True)
    }
    if is_snapshot or len(keys) < 2:
        return values
    versions = _versions_of(records)
    del records
    if versions == earlier:
        return values
    if len(known) + len(keys) > known_versions.KEYS_MAX:
        known.clear()
    if len(keys) <= known_versions.KEYS_MAX:
        known.update(zip(keys, versions, strict=True))

    busy: list[str] = []
    for _ in range(CHECKS_MAX):
        if busy:
            found = await store.client.transact(partial(read_versions, keys=busy), timeout=STEP_S)
            values.update(zip(busy, (each.value for each in found), strict=True))
        again = _versions_of((await read_with_tombstones(core, keys, core.timeout_s))[0]) if keys else []
        if again == versions:
            return values
        unchanged = {key: old for key, old, new in zip(keys, versions, again, strict=True) if old == new}
        busy += [key.decode() for key in keys if key not in unchanged]
        if len(busy) > KEYS_MAX:
            break
        keys = list(unchanged)
        versions = list(unchanged.values())
    raise TooBusy


def _versions_of(records: list[bytes | None]) -> list[Version]:
    return [record if record is None or record[FLAGS] & ABSENT_FLAGS else hlc_of(record) for record in records]
