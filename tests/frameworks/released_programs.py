"""Writes and reads the same data through integrations and Redis clients, with a released version or the current one.

Run as a script, it writes one node's data directory. `upgrades/VERSION/programs.tar.xz` holds the one from a released
package, created in the environment of `make test-frameworks`:

    NO_FAKE_STAT=1 FAKETIME_DONT_FAKE_MONOTONIC=1 faketime -f -700d \\
        env PYTHONPATH=PACKAGE python tests/frameworks/released_programs.py DIRECTORY
    tar -C DIRECTORY --exclude=LOG -c n0 | xz -9e > tests/core/dht/upgrades/VERSION/programs.tar.xz
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import langgraph.checkpoint.conformance  # noqa: F401  # Fails without the frameworks.
import redis

import agi.core.dht.integrations.langchain as langchain_integrations
import agi.core.dht.integrations.langgraph as langgraph_integrations
from agi.core.dht.local import LocalCluster

ADDED = {langchain_integrations: "DHTVectorStore", langgraph_integrations: "DHTNodeCache"}
"""Version 0.6.1 does not have these integrations."""
LACKING = {name for module, name in ADDED.items() if not hasattr(module, name)}
for module, name in ADDED.items():
    if name in LACKING:
        setattr(module, name, type(name, (), {}))

from integration_cases import CASES  # noqa: E402

PREFIXES = (None, "mine:")
SKIPPED = {("DHTNodeCache", None), ("DHTVectorStore", "mine:")}
"""The node cache requires a prefix, and the vector store would use the same key as the byte store."""
SETTINGS = {"redis.port": "0", "replication.factor": "1", "health.preset": "local"}
FAR_MS = 100 * 365 * 86_400_000


def write_by_integrations(address: str) -> None:
    for name, case in CASES.items():
        for prefix in PREFIXES if case.keeps and name not in LACKING else ():
            if (name, prefix) in SKIPPED:
                continue
            with case.kind.connect(address, prefix=prefix, **case.settings) as made:
                case.store(made, "a", f"by {name} at {prefix}")


def write_by_redis(port: int) -> None:
    with redis.Redis(port=port) as client:
        client.mset({"text": "é\0", "count": 41, "": "no name"})
        client.hset("hash", mapping={"name": "ann", "visits": 3})
        client.rpush("list", *range(5))
        client.rpush("long list", *range(500))
        client.sadd("set", *range(20))
        client.zadd("scores", {"low": 1, "high": 2.5})
        client.set("expires", "later", px=FAR_MS)
        client.pexpire("hash", FAR_MS)
    with redis.Redis(port=port, db=3) as client:
        client.set("text", "of another database")


def read_by_redis(port: int) -> dict[str, Any]:
    """Returns all values and which of them expire."""
    read = {
        b"string": lambda key: client.get(key),
        b"hash": lambda key: client.hgetall(key),
        b"list": lambda key: client.lrange(key, 0, -1),
        b"set": lambda key: client.smembers(key),
        b"zset": lambda key: client.zrange(key, 0, -1, withscores=True),
    }
    found: dict[str, Any] = {}
    for number in (0, 3):
        with redis.Redis(port=port, db=number) as client:
            names = ("text", "count", "", "hash", "list", "long list", "set", "scores", "expires")
            for name in names if number == 0 else ("text",):
                found[f"{number} {name}"] = (read[client.type(name)](name), client.pttl(name) > 0)
    return found


if __name__ == "__main__":
    with LocalCluster(1, Path(sys.argv[1]), settings=SETTINGS) as cluster:
        write_by_redis(cluster._cluster.node(0).announced["redis_port"])
        write_by_integrations(cluster.addresses[0])
        sys.stdout.write(f"{read_by_redis(cluster._cluster.node(0).announced['redis_port'])}\n")
