"""Reads several keys as they were at one instant, without the cost of a transaction.

One request suffices if its result is a snapshot (X18). Otherwise this is a double collect: keys that have the same
version in two reads had it at every instant in between. Only the keys that did change are read in a transaction, and
the others are checked again afterwards, so a busy key does not make a wide read lock all of its keys.
"""

from __future__ import annotations

from collections.abc import Collection
from functools import partial

from agi.core.dht.client import DHTClient
from agi.core.dht.client.api.base import core_of
from agi.core.dht.client.api.transactions import read_versions
from agi.core.dht.client.core.base import ClientCore, ReadKind
from agi.core.dht.client.core.record_reads import read_many, read_together
from agi.core.dht.protocol.formats.record import FLAGS, HEADER, TOMBSTONE, hlc_of
from agi.core.dht.redis.engine.executor import STEP_S
from agi.core.dht.runtime.tasks import all_of
from agi.core.dht.transactions.attempt import KEYS_MAX

CHECKS_MAX = 4
"""How often the keys are compared with their first read."""


class TooBusy(Exception):  # control flow, not an error
    """So many of the keys keep changing that only a transaction over all of them can read them."""


async def read_snapshot(client: DHTClient, names: Collection[str]) -> dict[str, bytes | None]:
    """Returns the stored values of distinct keys at one instant of the call. Raises TooBusy, DHTError."""
    core = core_of(client)
    keys = [name.encode() for name in names]
    records, is_snapshot = await read_together(core, keys, core.timeout_s)
    values = {name: record and record[HEADER:] for name, record in zip(names, records, strict=True)}
    if is_snapshot or len(keys) < 2:
        return values

    live = {key: hlc_of(record) for key, record in zip(keys, records, strict=True) if record is not None}
    absent = [key for key in keys if key not in live]
    del records
    # Only its tombstone shows whether an absent key was created and deleted again between two reads (X7).
    tombstones: dict[bytes, int] = {}
    busy: list[str] = []
    for key, record in zip(absent, await _read(core, ReadKind.TOMBSTONES, absent), strict=True):
        if record is None or record[FLAGS] & TOMBSTONE:
            tombstones[key] = 0 if record is None else hlc_of(record)
        else:
            busy.append(key.decode())
    # Keys without a tombstone were absent since the first read, so the instant may be right after that read.
    unsure = tombstones if busy or any(tombstones.values()) else {}

    for _ in range(CHECKS_MAX):
        if len(busy) > KEYS_MAX:
            break
        if busy:
            found = await client.transact(partial(read_versions, keys=busy), timeout=STEP_S)
            values.update(zip(busy, (each.value for each in found), strict=True))
        checks = _take_changed(core, ReadKind.RECORDS, live), _take_changed(core, ReadKind.TOMBSTONES, unsure)
        changed = [name for some in await all_of(checks) for name in some]
        if not changed:
            return values
        busy += changed
        unsure = tombstones
    raise TooBusy


async def _read(core: ClientCore, kind: ReadKind, keys: list[bytes]) -> list[bytes | None]:
    return await read_many(core, kind, keys, core.timeout_s) if keys else []


async def _take_changed(core: ClientCore, kind: ReadKind, versions: dict[bytes, int]) -> list[str]:
    """Reads keys again, removes those whose version has changed from `versions`, and returns their names."""
    records = await _read(core, kind, list(versions))
    found = zip(versions.items(), records, strict=True)
    changed = [key for (key, version), record in found if version != (0 if record is None else hlc_of(record))]
    for key in changed:
        del versions[key]
    return [key.decode() for key in changed]
