"""The port's script cache, and the supervisor of the Lua worker process (redis/lua/worker.py).

The worker starts on demand and runs one script at a time. It is killed if a script times out, and the next script
restarts it.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import importlib.util
import time
from collections import Counter, OrderedDict, deque
from collections.abc import Awaitable, Callable, Hashable

import msgspec
import structlog

from agi.core.dht.redis.lua.worker import KeyCopy, ScriptRequest, ScriptResult
from agi.core.dht.redis.model.chunked_list import CHUNK_CACHE
from agi.core.dht.redis.resp.replies import error_of
from agi.core.dht.runtime.decoders import msgpack_decoder
from agi.core.dht.runtime.working_directory import module_command

_log = structlog.get_logger("agi.core.dht.redis.lua.runner")

MODULE = "agi.core.dht.redis.lua.worker"
SCRIPT_S = 5.0
"""The time limit of a script."""
LOCK_WAIT_S = 15.0
"""How long a script waits for the worker to become free."""
START_S = 30.0
TEXTS_BYTES_MAX = 16 * 1024 * 1024
"""The size of the LRU script cache. Clients resend a script that was evicted."""
RECENT_CALLS = 8
USUAL_CALLS = 3
"""An undeclared key is read in advance if USUAL_CALLS of a script's last RECENT_CALLS calls have used it."""
USUAL_KEYS_MAX = 32
CALLERS_MAX = 1000

_encode = msgspec.msgpack.Encoder().encode
_decode = msgpack_decoder(ScriptResult)
_BUSY = error_of("BUSY timed out waiting for other clients' scripts; nothing was written")
_TOO_LONG = error_of(f"ERR the script took longer than {SCRIPT_S:g} s and was killed; nothing was written")
_ENDED = error_of("ERR the script used too much memory and was killed; nothing was written")
_NOT_STARTED = error_of("ERR the Lua worker did not start (see the node's log); nothing was written")
_NO_LUA = error_of("ERR scripts require the lupa package on the node: pip install lupa")


def has_lua() -> bool:
    return importlib.util.find_spec("lupa") is not None


class UsualKeys:
    """Predicts a script's undeclared keys from its recent calls, which saves the runs that would discover them."""

    def __init__(self) -> None:
        self._recent: OrderedDict[Hashable, deque[set[str]]] = OrderedDict()

    def record(self, caller: Hashable, undeclared: set[str]) -> None:
        if len(undeclared) <= USUAL_KEYS_MAX and (undeclared or caller in self._recent):
            self._recent.setdefault(caller, deque(maxlen=RECENT_CALLS)).append(undeclared)
            self._recent.move_to_end(caller)
            if len(self._recent) > CALLERS_MAX:
                self._recent.popitem(last=False)

    def predict(self, caller: Hashable) -> list[str]:
        counts = Counter(name for names in self._recent.get(caller, ()) for name in names)
        return [name for name, count in counts.items() if count >= USUAL_CALLS]


class Scripts:
    def __init__(self) -> None:
        self.usual_keys = UsualKeys()
        self._texts: OrderedDict[bytes, bytes] = OrderedDict()
        """The scripts by SHA-1, least recently used first."""
        self._size = 0
        self._turn = asyncio.Lock()
        self._process: asyncio.subprocess.Process | None = None

    def add(self, text: bytes) -> bytes:
        """Caches a script and returns its SHA-1."""
        name = hashlib.sha1(text, usedforsecurity=False).hexdigest().encode()
        if name not in self._texts:
            self._texts[name] = text
            self._size += len(text)
            while self._size > TEXTS_BYTES_MAX and len(self._texts) > 1:
                self._size -= len(self._texts.popitem(last=False)[1])
        self._texts.move_to_end(name)
        return name

    def get(self, name: bytes) -> bytes | None:
        text = self._texts.get(name.lower())
        if text is not None:
            self._texts.move_to_end(name.lower())
        return text

    def forget(self) -> None:
        self._texts.clear()
        self._size = 0

    async def run(
        self,
        work: ScriptRequest,
        load_chunks: Callable[[list[bytes]], Awaitable[None]] | None = None,
        load_keys: Callable[[list[str]], Awaitable[dict[str, KeyCopy]]] | None = None,
    ) -> ScriptResult:
        """Runs a script in the worker, on copies of its keys. Raises RedisError, and the errors of the loaders."""
        failure: Exception | None = None
        try:
            async with asyncio.timeout(LOCK_WAIT_S):
                await self._turn.acquire()
        except TimeoutError:
            raise _BUSY from None
        try:
            process = self._process or await self._start()
            until = time.monotonic() + SCRIPT_S
            result = await self._ask(process, _encode(work), until)
            while result.missing_chunks or result.awaited_keys:
                began = time.monotonic()
                found: dict[bytes, bytes] | dict[str, KeyCopy] = {}
                try:
                    if ids := result.missing_chunks:
                        assert load_chunks is not None
                        await load_chunks(ids)
                        found = CHUNK_CACHE.packed(ids)
                    else:
                        assert load_keys is not None
                        found = await load_keys(result.awaited_keys)
                except Exception as error:  # noqa: BLE001  # Raised below, when the worker has ended the script.
                    failure = error
                until += time.monotonic() - began
                result = await self._ask(process, _encode(found), until)
            if result.spent:
                await self.close()
        except BaseException:
            await self.close()  # The worker may still be running, and could reply late.
            raise
        finally:
            self._turn.release()
        if failure is not None:
            raise failure
        return result

    async def _start(self) -> asyncio.subprocess.Process:
        if not has_lua():
            raise _NO_LUA
        pipe = asyncio.subprocess.PIPE
        process = await asyncio.create_subprocess_exec(*module_command(MODULE), stdin=pipe, stdout=pipe)
        self._process = process
        assert process.stdout is not None
        try:
            async with asyncio.timeout(START_S):
                await process.stdout.readexactly(1)  # The worker's ready signal.
        except (OSError, EOFError):  # Includes TimeoutError.
            raise _NOT_STARTED from None
        return process

    async def _ask(self, process: asyncio.subprocess.Process, work: bytes, until: float) -> ScriptResult:
        assert process.stdin is not None
        assert process.stdout is not None
        try:
            async with asyncio.timeout(until - time.monotonic()):
                process.stdin.write(len(work).to_bytes(4, "little") + work)
                await process.stdin.drain()
                size = int.from_bytes(await process.stdout.readexactly(4), "little")
                return _decode(await process.stdout.readexactly(size))
        except TimeoutError:
            _log.warning("script_ended", reason="it timed out")
            raise _TOO_LONG from None
        except (OSError, EOFError):
            _log.warning("script_ended", reason="the Lua worker died")
            raise _ENDED from None

    async def close(self) -> None:
        """Kills the worker. The next script starts a new one."""
        process = self._process
        self._process = None
        if process is not None:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.wait()
