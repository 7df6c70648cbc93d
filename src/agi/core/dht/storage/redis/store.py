"""A store backed by a Redis server, for sites that already run one. Requires `pip install 'agi-hpc[redis]'`.

The node keeps all records in memory, like the memory store, and loads them from the server at startup. Each group
commit is one MULTI/EXEC. Its records become visible only after the server has acknowledged them, so no read returns a
record that the server lacks (D2). While the server is unreachable, the pending group waits and new calls fail.

All of a node's data is under its prefix, so nodes can share a server:

    {prefix}:records   hash  key -> record; the empty key is the transaction counter
    {prefix}:promises  hash  key -> xxh3 || promise          storage/promises.py; written by consensus only
    {prefix}:hints     hash  target tag || key -> encoded hint
    {prefix}:meta      hash  name -> value                   plus the store's bookkeeping about the server
    {prefix}:removed:* the same, for a removed node          kept until the next removal; safe to delete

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

Rules such as (D2) are in docs/protocol.md.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any, cast
from urllib.parse import quote

import structlog

from agi.core.dht.errors import ConfigError, StorageClosed, StorageCorrupt, StorageError, StorageFull
from agi.core.dht.protocol.formats.record import verify
from agi.core.dht.protocol.replication.hints import Hint, pack_hint, unpack_hint
from agi.core.dht.results import EncryptionStatus
from agi.core.dht.runtime.backoff import Backoff
from agi.core.dht.runtime.memory_limit import BASE_BYTES, private_bytes
from agi.core.dht.runtime.tasks import cancel_all, resolve
from agi.core.dht.storage import data_keys
from agi.core.dht.storage.base import Count, HintPage, PromisePage, RecordBatch, StoreStats, SyncDone
from agi.core.dht.storage.memory import MemoryStore
from agi.core.dht.storage.promises import check_promises, pack_promise, unpack_promise
from agi.core.dht.storage.redis.durability import read_settings
from agi.core.dht.storage.redis.namespaces import NAMED

if TYPE_CHECKING:
    from redis.asyncio import Redis
    from redis.asyncio.client import Pipeline

    from agi.core.dht.storage.encryption import RecordCipher

_log = structlog.get_logger("agi.core.dht.storage.redis.store")

CHUNK_KEYS_FIRST, CHUNK_KEYS_MAX = 16, 2048
CHUNK_BYTES = 1024 * 1024
"""Loading starts with CHUNK_KEYS_FIRST records per request, then adapts to about CHUNK_BYTES per request."""
PROGRESS_S = 5.0
"""How often a slow startup logs its progress."""
CONNECT_TIMEOUT_S = 3.0
TIMEOUT_MAX_S = 60.0
"""The timeout of a group commit doubles with each retry, up to this limit."""
RETRY_S = 0.2
SHORT_SHARE = 0.95
"""After a write has exceeded the node's memory limit, the store counts as low on space until memory use falls below
this fraction of the limit."""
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
_RUN_ID, _RELIES, _MARKS, _OWNER = "run_id", "relies", "marks", "owner"
_COUNTED = "counted"
"""A metadata field set by versions before 0.7.0, which kept the transaction counter field only in the records hash. It
is deleted on open, which makes those versions refuse the data."""
_CLUSTER_ERRORS = "ClusterCrossSlotError", "MovedError", "AskError", "ClusterDownError"


def _storage_error(error: BaseException, doing: str) -> StorageError:
    text = f"{doing}: {error or type(error).__name__}"
    if type(error).__name__ in _CLUSTER_ERRORS or "cluster mode" in str(error):
        text += (
            ". This server belongs to a Redis Cluster, which would spread a node's data over several servers. "
            "Point storage.redis_url to a server with `cluster-enabled no`"
        )
    if "OOM" in str(error) or "No space left" in str(error) or type(error).__name__ == "OutOfMemoryError":
        return StorageFull(text)
    return StorageError(text)


class RedisStore(MemoryStore):
    """Keeps records in memory, and persists them on a Redis server.

    Args:
        url: `redis://[[user]:password@]host:port[/db]`, `rediss://` for TLS, or `unix://path`.
        prefix: the key prefix of this node's data on the server. It must be unique per node.
        token_of, max_mb: as for the memory store.
        connections_max: ignored; accepted for compatibility with earlier versions.
        timeout_s: the timeout of each call, in seconds.
        cipher: encrypts records and hints before they are sent. With None they are sent in plaintext, and a prefix with
            encrypted data is refused. Existing plaintext records are encrypted only when they are next written.
    """

    name = "redis"
    group_sync = True
    persistent = True

    def __init__(
        self,
        url: str,
        prefix: str,
        token_of: Callable[[bytes], bytes],
        *,
        connections_max: int = 1,
        timeout_s: float = 5.0,
        max_mb: int | None = None,
        cipher: RecordCipher | None = None,
    ) -> None:
        try:
            import redis.asyncio  # noqa: F401 - optional: only this store needs it
        except ImportError:
            raise ConfigError("the Redis store requires redis-py: pip install 'agi-hpc[redis]'") from None
        self._url = url
        self._timeout_s = timeout_s
        self.cipher = self._cipher = cipher
        self._verify = verify if cipher is None else cipher.verify
        self._prefix = prefix
        self._in_records, self._in_promises, self._in_hints, self._in_meta = (f"{prefix}:{part}" for part in PARTS)
        super().__init__(token_of, max_mb=max_mb)

    def _reset(self) -> None:
        super()._reset()
        self._client: Redis | None = None
        self._lost: StorageError | None = None
        self._count = 0
        """The highest transaction count that the server has reported. It must never report a lower one."""
        self._relies = b""
        """The `run_id` that the Redis server must still report, because a restart could have lost writes. Empty if the
        server's settings make restarts safe."""
        self._owner = b""
        self._evicts, self._evicted = "", 0
        self._server: dict[str, int] = {}
        self._check_at = inf
        self._unread = 0
        self._staged: list[tuple[RecordBatch, int]] = []
        """The write batches not yet sent to the Redis server, each with the bytes that it will add to the node's memory
        use."""
        self._purged: list[bytes] = []
        self._syncs: list[SyncDone] = []
        self._wake = asyncio.Event()
        self._working: list[asyncio.Task[None]] = []

    async def open(self) -> None:
        """Connects to the server and loads all records.

        Raises StorageError if the server is unreachable, may have lost writes or may evict records, or if another
        process is using the data. Raises ConfigError for an invalid URL, and StorageFull if the data does not fit in
        memory.
        """
        if self._client is not None:
            return
        self._connect()
        try:
            await self._take_over()
            await super().open()
            if self._cipher is not None:
                await self._cipher.start(self)
            else:
                await data_keys.refuse_encrypted(self)
            await self._load()
            async with self._call("cannot open the Redis store") as client, client.pipeline(transaction=True) as writes:
                writes.unlink(*(f"{self._prefix}:{index}" for index in INDEXES))
                writes.hset(self._in_promises, _COUNTER, b"")
                writes.hset(self._in_meta, _MARKS, b"2")
                writes.hdel(self._in_meta, _COUNTED)
                await self._execute(writes)
        except BaseException:
            await self.close()
            raise
        self._working.append(asyncio.create_task(self._work(), name=f"store {self._prefix}"))
        self._working[0].add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            self._fail(StorageError(f"the store's background task failed: {error!r}"))
            _log.critical("replica_task_failed", error=repr(error))

    def _connect(self) -> None:
        from redis.asyncio import BlockingConnectionPool, Redis
        from redis.asyncio.retry import Retry
        from redis.backoff import NoBackoff

        try:
            pool = BlockingConnectionPool.from_url(
                self._url,
                max_connections=1,
                timeout=None,  # `_call` applies the timeout.
                socket_timeout=None,
                socket_connect_timeout=min(CONNECT_TIMEOUT_S, self._timeout_s),
                retry=Retry(NoBackoff(), 0),  # `_connected` must kill the old connection before a retry.
                redis_connect_func=self._connected,
            )
        except ValueError as error:
            raise ConfigError(f"invalid Redis URL: {error}") from None  # The URL may contain a password.
        self._label = f"{quote(self._prefix, safe='')}:{pool.connection_kwargs.get('db') or 0}:"
        self._client = Redis.from_pool(pool)

    async def _take_over(self) -> None:
        """Registers this process on the Redis server as the owner of the node's data. Raises StorageError if the server
        may have lost some of it, or if another process is using it."""
        doing = "cannot open the Redis store"
        for _ in range(round((SILENT_S + 1) / RETRY_S)):
            async with self._call(doing) as client:
                found = [entry for entry in await client.client_list() if entry["name"].startswith(self._label)]
            users = [entry["addr"] for entry in found if int(entry["idle"]) < SILENT_S and entry["name"] != self._name]
            if not users:
                break
            await asyncio.sleep(RETRY_S)
        else:
            raise StorageError(
                f"a process at {users[0]} is already using the keys {self._prefix}:*; give each node its own id"
            )
        async with self._call(doing) as client:
            state = await read_settings(client)
            names = [_RUN_ID, _RELIES, _MARKS, _COUNTED]
            run_id, relies, marks, counted = await client.hmget(self._in_meta, names)
            if relies is None:  # Earlier versions relied on the settings at startup.
                relies = b"" if state.syncs else run_id
            if relies and relies != state.run_id:
                raise self._restarted()
            count = await client.hget(self._in_records, _COUNTER)
            if (count is not None) + await client.hexists(self._in_promises, _COUNTER) != int(marks or counted or 0):
                raise self._data_loss_error("it has only part of this node's data")
            self._unread = await client.hlen(self._in_records) - (count is not None)
            self._count, self._relies, self._evicted = int(count or 0), state.run_id, state.evicted
            owner = secrets.token_hex(8).encode()
            await client.hset(self._in_meta, mapping={_OWNER: owner, _RELIES: state.run_id})
            await self._check(client)
            self._owner = owner
            await client.connection_pool.disconnect()  # Reconnecting kills the connections of earlier processes.

    async def _load(self) -> None:
        """Loads all records. A corrupt record fails startup, because a replica must not lose data (I1)."""
        total, most, time = self._unread, self._bytes_max, asyncio.get_running_loop().time
        tell_at, cursor, chunk = time() + PROGRESS_S, 0, CHUNK_KEYS_FIRST
        self._bytes_max = private_bytes() - BASE_BYTES  # Existing data is served even if it exceeds the limit.
        try:
            while True:
                cursor, found = await self._fields(self._in_records, cursor, chunk)
                records = {key: self._verify(key, record) for key, record in found.items()}
                super().write(RecordBatch(records, [key for key in records if key not in self._records]))
                await self._index()
                if not cursor:
                    break
                if time() >= tell_at:
                    _log.warning("reads_records", records=len(self._records), of=total)
                    tell_at = time() + PROGRESS_S
                chunk = max(1, min(CHUNK_KEYS_MAX, CHUNK_BYTES * len(self._records) // max(1, self._bytes)))
        except StorageFull:
            raise StorageFull(
                f"the data on the Redis server does not fit in memory: {len(self._records)} of {total} records take "
                f"{self._used >> 20} MiB"
            ) from None
        finally:
            self._bytes_max, self._unread = most, 0

    def _restarted(self) -> StorageError:
        return self._data_loss_error("it was restarted without `appendfsync always`")

    def _data_loss_error(self, why: str) -> StorageError:
        return StorageError(
            f"the Redis server may have lost acknowledged writes: {why}. Delete the keys {self._prefix}:* and start "
            "the node with `--replace` and its own name; the other nodes then stream its data back"
        )

    def _fail(self, error: StorageError) -> StorageError:
        """Marks the store as permanently failed, and returns the error to raise."""
        if self._lost is None:
            self._lost = error
            self._refuse(error)
            self.on_failed(error)
        return StorageError(self._lost.message)

    def _compare(self, reported: bytes | int | None) -> None:
        """Raises StorageError if the server reports fewer transactions than it has acknowledged."""
        count = int(reported or 0)
        if count < self._count:
            raise self._fail(self._data_loss_error(f"it reports {count} transactions instead of {self._count}"))
        self._count = count

    async def _execute(self, writes: Pipeline) -> None:
        """Executes these Redis commands as one MULTI/EXEC, together with an increment of the store's transaction
        counter. If the server later loses the write, the lower counter reveals it."""
        writes.hincrby(self._in_records, _COUNTER, 1)
        count = (await writes.execute())[-1]
        self._compare(count - 1)
        self._count = count

    async def _check(self, client: Redis) -> None:
        """Checks the server's data and settings, and notes whether it may evict records.

        Raises StorageError and fails the store permanently if records may already have been lost.
        """
        self._check_at = asyncio.get_running_loop().time() + CHECK_INTERVAL_S
        state = await read_settings(client)
        self._compare(cast(bytes | None, await client.hget(self._in_records, _COUNTER)))
        if state.evicted > self._evicted and (state.evicts or self._evicts):
            raise self._fail(self._data_loss_error("it has evicted keys"))
        self._evicted, self._evicts, self._server = state.evicted, state.evicts, state.memory
        relies = b"" if state.keeps and not (self._relies and state.rewrites) else state.run_id
        if relies != self._relies:
            await client.hset(self._in_meta, _RELIES, relies)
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
                raise self._fail(self._restarted())
            self._compare(await ask("HGET", self._in_records, _COUNTER))
            if self._owner and self._owner != await ask("HGET", self._in_meta, _OWNER):
                raise self._fail(
                    StorageError(f"another process has taken over the keys {self._prefix}:* on the Redis server")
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

    async def close(self) -> None:
        if self._cipher is not None:
            await self._cipher.stop()
        client, syncs = self._client, self._syncs
        if client is None:
            return
        if self._working and self._purged and self._refusal is None:
            with suppress(StorageError):
                await self.apply(RecordBatch())
        await cancel_all(self._working)
        self._reset()
        for done in syncs:
            done(StorageClosed("the Redis store was closed"))
        try:
            async with asyncio.timeout(self._timeout_s):
                await client.aclose()
                await client.connection_pool.disconnect()
        except Exception as error:
            raise _storage_error(error, "cannot close the connection") from error

    async def set_aside(self, instead_of: str = "") -> str:
        """Archives the data of a node that was removed from its cluster, by renaming its Redis keys to
        `{prefix}:removed:*`.

        This always replaces an earlier archive, because server memory is expensive.
        """
        self._connect()
        try:
            async with self._call("cannot retire the data") as client, client.pipeline(transaction=True) as moves:
                moves.unlink(*(f"{self._prefix}:removed:{part}" for part in (*PARTS, *INDEXES)))
                for part in PARTS:
                    if await client.exists(f"{self._prefix}:{part}"):
                        moves.rename(f"{self._prefix}:{part}", f"{self._prefix}:removed:{part}")
                await moves.execute()
        finally:
            await self.close()
        return f"{self._prefix}:removed:*"

    async def aside(self) -> str:
        async with self._call("cannot check for retired data") as client:
            found = await client.exists(*(f"{self._prefix}:removed:{part}" for part in PARTS))
        return f"{self._prefix}:removed:*" if found else ""

    def _open_client(self) -> Redis:
        if self._client is None:
            raise StorageClosed("the Redis store is not open")
        if self._lost is not None:
            raise StorageError(self._lost.message)
        return self._client

    @asynccontextmanager
    async def _call(self, doing: str, timeout_s: float = 0) -> AsyncIterator[Redis]:
        """Applies a timeout to one call, and converts its exceptions to StorageError."""
        client = self._open_client()
        try:
            async with asyncio.timeout(timeout_s or self._timeout_s):
                if asyncio.get_running_loop().time() >= self._check_at:
                    await self._check(client)
                if self._evicts:
                    raise StorageError(self._evicts)
                yield client
        except StorageError:
            raise
        except Exception as error:
            raise _storage_error(error, doing) from error

    async def _fields(self, place: str, cursor: int, limit: int) -> tuple[int, dict[bytes, bytes]]:
        """Scans about `limit` fields of a hash. Returns the next cursor (0 at the end) and the fields, which may
        repeat."""
        async with self._call("a read failed") as client:
            following, found = cast(tuple[int, dict[bytes, bytes]], await client.hscan(place, cursor, count=limit))
        found.pop(_COUNTER, None)
        return following, found

    # --- records

    def write(self, batch: RecordBatch) -> None:
        self._open_client()
        check_promises(batch.promises.values())
        self._staged.append((batch, self._room(batch)))
        if batch.purges:
            self._purge(batch.purges)
            self._purged += batch.purges

    def _full(self) -> StorageFull:
        self.short = super()._full()
        return super()._full()

    def sync(self, done: SyncDone) -> None:
        self._open_client()
        self._syncs.append(done)
        self._wake.set()

    async def apply(self, batch: RecordBatch) -> None:
        """Stores a batch. After any error except StorageFull, the batch may still be stored later."""
        self.write(batch)
        stored: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.sync(partial(resolve, stored, None))
        try:
            async with asyncio.timeout(self._timeout_s):
                await stored
        except TimeoutError:
            raise StorageError(self.stuck() or "the Redis server does not answer") from None

    def stuck(self) -> str:
        return "" if self._refusal is None else self._refusal.message

    async def _work(self) -> None:
        """Sends staged writes to the server, and checks the server periodically while idle."""
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout_at(self._check_at):
                    await self._wake.wait()
            self._wake.clear()
            staged, self._staged = self._staged, []
            purged, syncs = len(self._purged), len(self._syncs)
            error = await self._send([batch for batch, _ in staged], self._purged[:purged])
            if error is None:
                del self._purged[:purged]
                for batch, growth in staged:
                    self._take(batch, growth)
                if self._used < self._bytes_max * SHORT_SHARE:
                    self.short = None
            ended = self._syncs[:syncs]
            del self._syncs[:syncs]
            for done in ended:
                done(error)

    async def _send(self, batches: list[RecordBatch], purged: list[bytes]) -> StorageError | None:
        """Writes these batches and removals to Redis in one transaction, retrying until the server acknowledges it.
        Returns None, or the error if the server is full or the store has failed permanently.

        An unacknowledged write may have been applied, so no later write can be sent until its outcome is known.
        """
        timeout_s, failures = self._timeout_s, 0
        while True:
            try:
                async with (
                    self._call("the Redis server does not answer", timeout_s) as client,
                    client.pipeline(transaction=True) as writes,
                ):
                    if purged:
                        writes.hdel(self._in_records, *purged)
                    for batch in batches:
                        self._add(writes, batch)
                    if any(batch.records or any(batch.promises.values()) for batch in batches):
                        await self._execute(writes)
                    # Removals skip the counter: losing them is harmless, and a full server accepts them.
                    elif len(writes):
                        await writes.execute()
            except StorageError as error:
                if isinstance(error, StorageFull) or self._lost is not None:
                    return error
                if failures:  # The first failure may just be a connection broken by a server restart.
                    self._refuse(error)
                    timeout_s = Backoff(self._timeout_s, TIMEOUT_MAX_S).after(failures)
                    await asyncio.sleep(RETRY_S)
                failures, self._check_at = failures + 1, 0.0
            else:
                self._refuse(None)
                return None

    def _add(self, writes: Pipeline, batch: RecordBatch) -> None:
        if records := batch.records:
            if self._cipher is not None:
                records = {key: self._cipher.encrypt(key, record) for key, record in records.items()}
            writes.hset(self._in_records, items=[part for item in records.items() for part in item])
        kept = [part for key, held in batch.promises.items() if held for part in (key, pack_promise(key, held))]
        if kept:
            writes.hset(self._in_promises, items=kept)
        if gone := [key for key, held in batch.promises.items() if not held]:
            writes.hdel(self._in_promises, *gone)

    # --- statistics and metadata

    def sealing(self) -> EncryptionStatus:
        return {} if self._cipher is None else self._cipher.state()

    async def count(self) -> Count:
        return Count((await super().count()).records + self._unread, True)

    async def stats(self) -> StoreStats:
        stats = await super().stats()
        return replace(stats, engine=stats.engine | self._server)

    async def get_meta(self, name: str) -> bytes | None:
        async with self._call("a read failed") as client:
            return cast(bytes | None, await client.hget(self._in_meta, NAMED + name))

    async def put_meta(self, name: str, value: bytes) -> None:
        async with self._call("a write failed") as client, client.pipeline(transaction=True) as writes:
            writes.hset(self._in_meta, NAMED + name, value)
            await self._execute(writes)

    async def save_hints(self, hints: Sequence[Hint], gone: Sequence[bytes], *, synced: bool = False) -> None:
        async with self._call("a write of hints failed") as client, client.pipeline(transaction=True) as writes:
            if self._cipher is not None:
                hints = list(map(self._cipher.encrypt_hint, hints))
            if hints:
                writes.hset(self._in_hints, items=[part for hint in hints for part in (hint.name, pack_hint(hint))])
            if gone:
                writes.hdel(self._in_hints, *gone)
            if len(writes):
                await writes.execute()

    async def load_hints(self, start: bytes, limit: int) -> HintPage:
        cursor, found = await self._fields(self._in_hints, int(start or b"0"), limit)
        hints: list[Hint] = []
        damaged: list[bytes] = []
        for name, packed in found.items():
            try:
                hint = unpack_hint(name, packed)
                hints.append(hint if self._cipher is None else self._cipher.decrypt_hint(hint))
            except StorageCorrupt:
                damaged.append(name)
        return HintPage(hints, damaged, b"%d" % cursor if cursor else b"")

    async def load_promises(self, start: bytes, limit: int) -> PromisePage:
        cursor, found = await self._fields(self._in_promises, int(start or b"0"), limit)
        items = [(key, unpack_promise(key, packed)) for key, packed in found.items()]
        return PromisePage(items, b"%d" % cursor if cursor else b"")
