"""Tarantool with a primary and two replicas, through asynctnt, which sends all callers' requests over one connection.

Only the primary acknowledges a write. Synchronous replication is not measured, because it times out in Debian's
version 2.6.0.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from bench.peers.base import CALL_TIMEOUT_S, Calls, Facts, PeerFailed, Running
from bench.peers.loads import BATCH_KEYS
from bench.peers.processes import HOST, START_TIMEOUT_S, Servers, free_ports

REPLICAS = 2
POLL_S = 0.1
SCHEMA = """
box.schema.space.create('kv'):create_index('key', {parts = {1, 'string'}})
local kv = box.space.kv
function put_many(items)
  box.begin()
  for key, value in pairs(items) do kv:replace{key, value} end
  box.commit()
end
function get_many(keys)
  local found = {}
  for index, key in ipairs(keys) do found[index] = kv:get(key) or box.NULL end
  return found
end
function swap(key, expected, value)
  if kv:get(key)[3] ~= expected then error('the key has another version') end
  kv:replace{key, value, expected + 1}
end
function followers()
  local count = 0
  for _, each in pairs(box.info.replication) do
    if each.downstream and each.downstream.status == 'follow' then count = count + 1 end
  end
  return count
end
box.schema.user.grant('guest', 'super')
"""
"""The grant comes last, so a client that may call a function finds the whole schema."""


@dataclass(frozen=True)
class Tarantool:
    facts: Facts
    wal_mode: str

    @asynccontextmanager
    async def running(self, directory: Path) -> AsyncIterator[Running]:
        async with Servers(directory) as servers:
            primary, *replicas = free_ports(1 + REPLICAS)
            await self._spawn(servers, primary, "", SCHEMA)
            await (await _connect(primary, followers=0)).disconnect()
            for port in replicas:
                await self._spawn(servers, port, f"replication = '{HOST}:{primary}', read_only = true", "")
            client = await _connect(primary, followers=REPLICAS)
            try:
                yield Running(_calls(client), servers.pids)
            finally:
                await client.disconnect()

    async def _spawn(self, servers: Servers, port: int, role: str, program: str) -> None:
        name = f"tarantool-{port}"
        data = servers.folder / name
        script = servers.folder / f"{name}.lua"
        data.mkdir()
        script.write_text(
            f"box.cfg{{listen = '{HOST}:{port}', work_dir = '{data}', wal_mode = '{self.wal_mode}',"
            f" memtx_memory = 2^30, net_msg_max = 4096, readahead = 2^20, {role}}}\n{program}"
        )
        await servers.spawn(name, "tarantool", script)
        await servers.listening(name, port)


async def _connect(port: int, followers: int) -> Any:
    """Returns a connection to the primary, once it has its schema and this many replicas follow it."""
    import asynctnt
    from asynctnt.exceptions import TarantoolDatabaseError

    client = asynctnt.Connection(host=HOST, port=port, request_timeout=CALL_TIMEOUT_S)
    state: object = "no connection"
    try:
        async with asyncio.timeout(START_TIMEOUT_S):
            await client.connect()
            while True:
                try:
                    state = (await client.call("followers"))[0]
                    if state == followers:
                        return client
                except TarantoolDatabaseError as error:  # The schema is not complete yet.
                    state = error
                await asyncio.sleep(POLL_S)
    except TimeoutError:
        await client.disconnect()
        raise PeerFailed(f"Tarantool must have {followers} replicas; got {state}") from None


def _calls(client: Any) -> Calls:
    """Lua turns bytes into strings, which the client returns as bytes unless they are valid UTF-8. The workloads'
    random values are not."""

    async def get(key: str) -> bytes | None:
        found = await client.select("kv", [key])
        return found[0][1] if found else None

    async def get_many(keys: list[str]) -> list[bytes | None]:
        return [None if row is None else row[1] for row in (await client.call("get_many", [keys]))[0]]

    async def create(key: str, value: bytes) -> int:
        await client.replace("kv", [key, value, 0])
        return 0

    async def swap(key: str, expected: int, value: bytes) -> int:
        await client.call("swap", [key, expected, value])
        return expected + 1

    async def scan(prefix: str) -> list[bytes]:
        rows = await client.select("kv", [prefix], iterator="GE", limit=BATCH_KEYS)
        return [row[1] for row in rows if row[0].startswith(prefix)]

    return Calls(
        get=get,
        put=lambda key, value: client.replace("kv", [key, value]),
        get_many=get_many,
        put_many=lambda items: client.call("put_many", [items]),
        swap_begin=create,
        swap=swap,
        scan=scan,
    )


def _peer(wal_mode: str, durability: str, against: str) -> Tarantool:
    facts = Facts(
        name=f"tarantool-{wal_mode}",
        title=f"Tarantool 1+2, {wal_mode}",
        guarantee="asynchronous replication: a failover loses acknowledged writes",
        durability=f"1 primary; {durability}",
        against=against,
        modules=("asynctnt",),
        distributions=("asynctnt",),
        programs=("tarantool",),
        packages=("tarantool",),
        lacks={"lock": "no recipe in its client"},
        note="batches and cas are Lua functions",
    )
    return Tarantool(facts, wal_mode)


PEERS = (
    _peer("write", "written to the log, which is never synced", "ours-interval"),
    _peer("fsync", "fsync before the answer", "ours-group"),
)
