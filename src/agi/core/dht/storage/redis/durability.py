"""Determines whether a Redis server's settings allow data loss. They can change at any time, so the store polls."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from redis.asyncio import Redis


@dataclass(frozen=True, slots=True)
class ServerState:
    """What the server's settings and state mean for the store.

    Attributes:
        run_id: the server's run id, which changes at every restart.
        evicts: an error message if the server may evict the records, otherwise empty. All records are in one Redis key,
            so an eviction would make the store look empty.
        evicted: the number of keys, of any user, that the server has evicted since it started.
        syncs: whether the server syncs its append-only file (AOF) before it acknowledges a write.
        keeps: whether it also does so during an AOF rewrite. If so, a restart loses no acknowledged write.
        rewrites: whether an AOF rewrite is running or scheduled. After `CONFIG SET appendonly yes`, the AOF is valid
            only once the rewrite has finished, and the server does not distinguish that rewrite from others.
        memory: the server's memory statistics, for `/metrics`.
    """

    run_id: bytes
    evicts: str
    evicted: int
    syncs: bool
    keeps: bool
    rewrites: bool
    memory: dict[str, int]


async def read_settings(client: Redis) -> ServerState:
    """Reads the settings in one round trip. Raises redis-py's exceptions."""
    async with client.pipeline(transaction=False) as pipeline:
        pipeline.info()
        pipeline.config_get("*append*")
        reported, configured = await pipeline.execute(raise_on_error=False)
    if isinstance(reported, Exception):
        raise reported

    most = int(reported.get("maxmemory", 0))
    policy = str(reported.get("maxmemory_policy", ""))
    evicts = ""
    if policy.startswith("allkeys-") and most:
        evicts = (
            f"the Redis server runs with `maxmemory-policy {policy}`: it may evict all records. "
            "Set `maxmemory-policy noeviction`"
        )

    # Managed servers refuse CONFIG GET.
    settings = {} if isinstance(configured, Exception) else {_text(key): _text(configured[key]) for key in configured}
    syncs = settings.get("appendonly") == "yes" and settings.get("appendfsync") == "always"

    return ServerState(
        run_id=str(reported["run_id"]).encode(),
        evicts=evicts,
        evicted=int(reported.get("evicted_keys", 0)),
        syncs=syncs,
        keeps=syncs and settings.get("no-appendfsync-on-rewrite") != "yes",
        rewrites=any(int(reported.get(f"aof_rewrite_{state}", 0)) for state in ("in_progress", "scheduled")),
        memory={"server_bytes": int(reported["used_memory"]), "server_bytes_max": most},
    )


def _text(value: object) -> str:
    return value.decode() if isinstance(value, bytes) else str(value)
