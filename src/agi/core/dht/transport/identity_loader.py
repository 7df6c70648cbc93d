"""Reads a transport's identity in a thread, so that a hung file system, such as an NFS home, stalls no open link."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable

from agi.core.dht.errors import ConnectFailed
from agi.core.dht.runtime.native_threads import NativeExecutor
from agi.core.dht.security.identity import Identity
from agi.core.dht.security.personal_identity import personal_identity

RELOAD_WAIT_S = 0.5
"""How long new connections wait for a reload before they use the identity that is already loaded."""


class IdentityLoader:
    """Runs one read at a time, which all connections share."""

    def __init__(self) -> None:
        self._reading: asyncio.Future[Identity | None] | None = None
        self._started = 0.0

    async def check(self, identity: Identity, timeout_s: float) -> None:
        """Like `Identity.check`. Raises ConnectFailed if the identity has expired, and its file does not answer."""
        if not identity.check_reads_files:
            identity.check()
            return

        reading = self._start(identity.check)
        left_s = self._started + RELOAD_WAIT_S - asyncio.get_running_loop().time()
        if identity.has_expired:
            await _result_of(reading, timeout_s, identity.source)
        elif left_s > 0:
            with contextlib.suppress(ConnectFailed):
                await _result_of(reading, left_s, identity.source)

    async def personal(self, timeout_s: float) -> Identity | None:
        """Like `personal_identity`. Raises ConnectFailed if the home directory does not answer."""
        return await _result_of(self._start(personal_identity), timeout_s, "the personal CA")

    def _start(self, read: Callable[[], Identity | None]) -> asyncio.Future[Identity | None]:
        loop = asyncio.get_running_loop()
        if self._reading is None or self._reading.done() or self._reading.get_loop() is not loop:
            self._started = loop.time()
            self._reading = loop.run_in_executor(NativeExecutor(), read)
            self._reading.add_done_callback(asyncio.Future.exception)  # Its connections may have given up.
        return self._reading


async def _result_of(reading: asyncio.Future[Identity | None], timeout_s: float, source: str) -> Identity | None:
    await asyncio.wait([reading], timeout=timeout_s)
    if not reading.done():
        raise ConnectFailed(f"{source} could not be read within {timeout_s:.3g} s: check its file system")
    return reading.result()
