"""A store's connection to its Redis server, which fails permanently once the server may have lost a write.

Durability depends on the server's configuration. With `appendonly yes` and `appendfsync always`, acknowledged writes
survive a server restart. With other settings they may not, and a replica that has lost a write or a vote must not count
toward a quorum (I1, I2). The store therefore records the server run id that its data depends on, and fails permanently
if such a server restarts. `open` then fails too, until the operator clears the prefix and the node rejoins. If the
server came back empty, reopening the store is enough, because the node's identity was lost with its data. After `CONFIG
SET appendonly yes`, the append-only file is not trusted until the server has rewritten it.

Checking the settings is not enough: they can change at run time, the server's files can be lost, and any client can
flush it. So each transaction increments a counter, which the store checks at least once a second and on every new
connection. If the counter has gone backwards, the store fails permanently.

An unacknowledged write can still arrive minutes later, because TCP keeps retransmitting even after the process has
exited, and it could overwrite a newer write. The store therefore uses a single named connection, and each new one first
kills its predecessors on the server. The server must permit CLIENT LIST and CLIENT KILL.

The metadata also records the owning process, so a process that was partitioned and replaced meanwhile detects that.

Rules such as (I1) are in design/protocol.md.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from math import inf
from typing import TYPE_CHECKING, Any, TypeAlias, cast
from urllib.parse import quote

from agi.core.dht.errors import ConfigError, StorageClosed, StorageError, StorageFull
from agi.core.dht.storage.redis.durability import read_settings
from agi.core.dht.storage.redis.urls import without_client_options

if TYPE_CHECKING:
    from redis.asyncio import Redis
    from redis.asyncio.client import Pipeline

Command: TypeAlias = tuple[str | bytes, ...]

CONNECT_TIMEOUT_S = 3.0
RETRY_S = 0.2
CHECK_INTERVAL_S = 1.0
"""The maximum interval between checks of the server, whose settings can change at any time."""
SILENT_S = 5
"""If another process's Redis connection for this node's data has been idle for this many seconds, that process is
presumed dead or partitioned, and this one may take over."""
PARTS = ("records", "promises", "hints", "meta")
INDEXES = ("keys", "tokens", "expiry")
"""Server-side indexes that earlier versions maintained. They are deleted on open."""
_COUNTER = b""
"""The field of the Redis records hash that counts write transactions, so that data loss on the server is detected. The
promises hash has the same field as a marker, so losing either hash is detected."""
_RUN_ID = "run_id"
_RELIES = "relies"
_MARKS = "marks"
_OWNER = "owner"
_COUNTED = "counted"
"""A metadata field set by versions before 0.7.0, which kept the transaction counter field only in the records hash. It
is deleted on open, which makes those versions refuse the data."""
METADATA_BYTES_MAX = 256 * 1024
"""Metadata up to this size is stored even on a server that is above `maxmemory`, so that its node can start."""
_DESPITE_MAXMEMORY = """
redis.call('HDEL', KEYS[1], 'no such field')
local at, result = 1, nil
while at <= #ARGV do
    local last = at + tonumber(ARGV[at])
    result = redis.call(unpack(ARGV, at + 1, last))
    at = last + 1
end
return result
"""
"""Runs commands, each preceded by its length. Redis lets a script finish once it has written, and HDEL always may."""
_CLUSTER_ERRORS = "ClusterCrossSlotError", "MovedError", "AskError", "ClusterDownError"


def _storage_error(error: BaseException, doing: str) -> StorageError:
    text = f"{doing}: {str(error) or type(error).__name__}"
    if type(error).__name__ in _CLUSTER_ERRORS or "cluster mode" in str(error):
        text += (
            ". This server belongs to a Redis Cluster, which would spread a node's data over several servers. "
            "Point storage.redis_url to a server with `cluster-enabled no`"
        )
    if _is_out_of_memory(error):
        return StorageFull(f"{text.rstrip('.')}. Even a delete needs room for its tombstone, so raise `maxmemory`")
    return StorageFull(text) if "No space left" in str(error) else StorageError(text)


def _is_out_of_memory(error: BaseException) -> bool:
    return "OOM" in str(error) or type(error).__name__ == "OutOfMemoryError"


class ServerConnection:
    """One connection from `connect` to `close`, with what it has learned about the server.

    Args:
        on_lost: called once, when the connection fails permanently.

    Attributes:
        records, promises, hints, meta: the keys of the node's hashes.
        lost: why it has failed permanently.
        memory: the server's memory statistics.
        check_at: when the server is checked next, by the event loop's clock.
    """

    def __init__(self, url: str, prefix: str, timeout_s: float, on_lost: Callable[[StorageError], None]) -> None:
        self._url = without_client_options(url)
        self.prefix = prefix
        self._timeout_s = timeout_s
        self._on_lost = on_lost
        self.records, self.promises, self.hints, self.meta = (f"{prefix}:{part}" for part in PARTS)
        self._client: Redis | None = None
        self.lost: StorageError | None = None
        self._count = 0
        """The highest transaction count that the server has reported. It must never report a lower one."""
        self._relies = b""
        """The `run_id` that the Redis server must still report, because a restart could have lost writes. Empty if the
        server's settings make restarts safe."""
        self._owner = b""
        self._evicts = ""
        self._evicted = 0
        self.memory: dict[str, int] = {}
        self.check_at = inf

    @property
    def is_open(self) -> bool:
        return self._client is not None

    def connect(self) -> None:
        from redis.asyncio import BlockingConnectionPool, Redis
        from redis.asyncio.retry import Retry
        from redis.backoff import NoBackoff

        try:
            pool = BlockingConnectionPool.from_url(
                self._url,
                max_connections=1,
                timeout=None,  # `call` applies the timeout.
                socket_timeout=None,
                socket_connect_timeout=min(CONNECT_TIMEOUT_S, self._timeout_s),
                retry=Retry(NoBackoff(), 0),  # `_connected` must kill the old connection before a retry.
                redis_connect_func=self._connected,
            )
        except ValueError as error:
            raise ConfigError(f"invalid Redis URL: {error}") from None  # The URL may contain a password.
        self._label = f"{quote(self.prefix, safe='')}:{pool.connection_kwargs.get('db') or 0}:"
        self._client = Redis.from_pool(pool)

    async def take_over(self) -> int:
        """Registers this process on the Redis server as the owner of the node's data, and returns the number of
        records. Raises StorageError if the server may have lost some of them, or if another process is using them."""
        doing = "cannot open the Redis store"
        for _ in range(round((SILENT_S + 1) / RETRY_S)):
            async with self.call(doing) as client:
                found = [entry for entry in await client.client_list() if entry["name"].startswith(self._label)]
            users = [entry["addr"] for entry in found if int(entry["idle"]) < SILENT_S and entry["name"] != self._name]
            if not users:
                break
            await asyncio.sleep(RETRY_S)
        else:
            raise StorageError(
                f"a process at {users[0]} is already using the keys {self.prefix}:*; give each node its own id"
            )

        async with self.call(doing) as client:
            state = await read_settings(client)
            names = [_RUN_ID, _RELIES, _MARKS, _COUNTED]
            run_id, relies, marks, counted = await client.hmget(self.meta, names)
            if relies is None:  # Earlier versions relied on the settings at startup.
                relies = b"" if state.syncs else run_id
            if relies and relies != state.run_id:
                raise self._restarted()

            count = await client.hget(self.records, _COUNTER)
            if (count is not None) + await client.hexists(self.promises, _COUNTER) != int(marks or counted or 0):
                raise self._data_loss_error("it has only part of this node's data")
            stored: int = await client.hlen(self.records) - (count is not None)

            self._count = int(count or 0)
            self._relies = state.run_id
            self._evicted = state.evicted

            owner = secrets.token_hex(8).encode()
            await self._write_metadata(client, [("HSET", self.meta, _OWNER, owner, _RELIES, state.run_id)])
            await self._check(client)
            self._owner = owner
            await client.connection_pool.disconnect()  # Reconnecting kills the connections of earlier processes.
        return stored

    async def mark_open(self) -> None:
        """Records that the data is in this version's format."""
        commands: list[Command] = [
            ("UNLINK", *(f"{self.prefix}:{index}" for index in INDEXES)),
            ("HSET", self.promises, _COUNTER, b""),
            ("HSET", self.meta, _MARKS, b"2"),
            ("HDEL", self.meta, _COUNTED),
        ]
        await self.store_metadata(commands, "cannot open the Redis store")

    async def store_metadata(self, commands: list[Command], doing: str) -> None:
        """Like `execute`, but also on a server that is above `maxmemory`."""
        async with self.call(doing) as client:
            count = await self._write_metadata(client, [*commands, ("HINCRBY", self.records, _COUNTER, "1")])
            self._compare(count - 1)
            self._count = count

    async def _write_metadata(self, client: Redis, commands: list[Command]) -> int:
        """Runs commands atomically, and returns the result of the last."""
        from redis.exceptions import NoPermissionError, ResponseError

        try:
            async with client.pipeline(transaction=True) as writes:
                for command in commands:
                    writes.execute_command(*command)
                return int((await writes.execute())[-1])
        except ResponseError as error:
            size = sum(len(word) for command in commands for word in command)
            if not _is_out_of_memory(error) or size > METADATA_BYTES_MAX:
                raise
            arguments = [word for command in commands for word in (str(len(command)), *command)]
            with suppress(NoPermissionError):
                return int(await client.eval(_DESPITE_MAXMEMORY, 1, self.meta, *arguments))
            raise

    async def archive(self) -> None:
        """Renames the node's keys to `{prefix}:removed:*`."""
        async with self.call("cannot retire the data") as client, client.pipeline(transaction=True) as moves:
            moves.unlink(*(f"{self.prefix}:removed:{part}" for part in (*PARTS, *INDEXES)))
            for part in PARTS:
                if await client.exists(f"{self.prefix}:{part}"):
                    moves.rename(f"{self.prefix}:{part}", f"{self.prefix}:removed:{part}")
            await moves.execute()

    async def close(self) -> None:
        client = self._client
        self._client = None
        if client is None:
            return
        try:
            async with asyncio.timeout(self._timeout_s):
                await client.aclose()
                await client.connection_pool.disconnect()
        except Exception as error:
            raise _storage_error(error, "cannot close the connection") from error

    def _restarted(self) -> StorageError:
        return self._data_loss_error("it was restarted without `appendfsync always`")

    def _data_loss_error(self, why: str) -> StorageError:
        return StorageError(
            f"the Redis server may have lost acknowledged writes: {why}. Delete the keys {self.prefix}:* and start "
            "the node with `--replace` and its own name; the other nodes then stream its data back"
        )

    def fail(self, error: StorageError) -> StorageError:
        """Marks the store as permanently failed, and returns the error to raise."""
        if self.lost is None:
            self.lost = error
            if self.is_open:  # A call may outlast `close`, and the store may have another connection by then.
                self._on_lost(error)
        return StorageError(self.lost.message)

    def _compare(self, reported: bytes | int | None) -> None:
        """Raises StorageError if the server reports fewer transactions than it has acknowledged."""
        count = int(reported or 0)
        if count < self._count:
            raise self.fail(self._data_loss_error(f"it reports {count} transactions instead of {self._count}"))
        self._count = count

    async def execute(self, writes: Pipeline) -> None:
        """Executes these Redis commands as one MULTI/EXEC, together with an increment of the store's transaction
        counter. If the server later loses the write, the lower counter reveals it."""
        writes.hincrby(self.records, _COUNTER, 1)
        count = (await writes.execute())[-1]
        self._compare(count - 1)
        self._count = count

    async def _check(self, client: Redis) -> None:
        """Checks the server's data and settings, and notes whether it may evict records.

        Raises StorageError and fails the store permanently if records may already have been lost.
        """
        self.check_at = asyncio.get_running_loop().time() + CHECK_INTERVAL_S
        state = await read_settings(client)
        self._compare(cast(bytes | None, await client.hget(self.records, _COUNTER)))
        if state.evicted > self._evicted and (state.evicts or self._evicts):
            raise self.fail(self._data_loss_error("it has evicted keys"))
        self._evicted = state.evicted
        self._evicts = state.evicts
        self.memory = state.memory
        relies = b"" if state.keeps and not (self._relies and state.rewrites) else state.run_id
        if relies != self._relies:
            await self._write_metadata(client, [("HSET", self.meta, _RELIES, relies)])
            self._relies = relies

    async def _connected(self, connection: Any) -> None:
        """Sets up a new connection: verifies that the server still has the data, and kills all earlier connections."""
        from redis.exceptions import ResponseError

        async def ask(*command: str | bytes) -> Any:
            await connection.send_command(*command)
            return await connection.read_response(disable_decoding=True)

        self._name = connection.client_name = self._label + secrets.token_hex(8)
        try:
            await connection.on_connect()
            if self._relies and b"run_id:" + self._relies not in await ask("INFO", "server"):
                raise self.fail(self._restarted())
            self._compare(await ask("HGET", self.records, _COUNTER))
            if self._owner and self._owner != await ask("HGET", self.meta, _OWNER):
                raise self.fail(
                    StorageError(f"another process has taken over the keys {self.prefix}:* on the Redis server")
                )
            try:
                for line in (await ask("CLIENT", "LIST")).splitlines() if self._owner else ():
                    entry = dict(field.partition(b"=")[::2] for field in line.split())
                    if entry[b"name"].startswith(self._label.encode()) and entry[b"name"] != self._name.encode():
                        await ask("CLIENT", "KILL", "ID", entry[b"id"])
            except ResponseError as error:
                raise StorageError(
                    "an earlier write may still be in flight, and the Redis server does not let this node kill its old "
                    f"connections: permit CLIENT LIST and CLIENT KILL ({error})"
                ) from error
        except BaseException:
            await connection.disconnect()  # Otherwise the pool would reuse it unverified.
            raise

    def open_client(self) -> Redis:
        if self._client is None:
            raise StorageClosed("the Redis store is not open")
        if self.lost is not None:
            raise StorageError(self.lost.message)
        return self._client

    @asynccontextmanager
    async def call(self, doing: str, timeout_s: float = 0) -> AsyncIterator[Redis]:
        """Applies a timeout to one call, and converts its exceptions to StorageError."""
        client = self.open_client()
        try:
            async with asyncio.timeout(timeout_s or self._timeout_s):
                if asyncio.get_running_loop().time() >= self.check_at:
                    await self._check(client)
                if self._evicts:
                    raise StorageError(self._evicts)
                yield client
        except StorageError:
            raise
        except Exception as error:
            raise _storage_error(error, doing) from error

    async def fields(self, place: str, cursor: int, limit: int) -> tuple[int, dict[bytes, bytes]]:
        """Scans about `limit` fields of a hash. Returns the next cursor (0 at the end) and the fields, which may
        repeat."""
        async with self.call("a read failed") as client:
            following, found = cast(tuple[int, dict[bytes, bytes]], await client.hscan(place, cursor, count=limit))
        found.pop(_COUNTER, None)
        return following, found
