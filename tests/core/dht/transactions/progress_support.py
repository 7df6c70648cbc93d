"""A transaction that increments keys."""

from __future__ import annotations

from agi.core.dht.client import Transaction


async def add(tx: Transaction, keys: tuple[str, ...] = ("a", "b")) -> int:
    found = await tx.get_many(keys)
    for key, value in found.items():
        tx.put(key, b"%d" % (int(value or 0) + 1), keep_ttl=True)
    return int(found[keys[0]] or 0) + 1
