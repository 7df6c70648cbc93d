"""One task of a client in the mix: it picks arguments, records writes in the model, and judges errors."""

from __future__ import annotations

import asyncio
import contextlib
import math
import random
import traceback
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping

from agi.core.dht import errors
from agi.core.dht.client import DHTClient
from agi.core.dht.errors import AccessDenied, BatchError, DHTError
from agi.core.dht.protocol.access import Principal
from agi.core.dht.protocol.roles import Role
from lab.swarm.model import World

_OPEN_PREFIXES = "big:", "large:", "counter", "fenced:", "fresh:", "once:", "queue:", "rate-limit:", "stream:", "v:"
RESTRICTED = Role(
    read=("k:", "bank:", *_OPEN_PREFIXES),
    write=("k:0", "bank:0", "bank:1", *_OPEN_PREFIXES),
    lock=("",),
)
"""The role of restricted clients. They may read all shared keys and accounts, but write only half of them."""
CONFLICTS = (errors.VersionConflict, errors.LockHeld, errors.FenceRejected)
"""Errors that other clients can cause."""
TRANSIENT = (errors.Unavailable, errors.OutcomeUnknown, errors.LockLost, errors.JobLost, errors.ClockSkew)
"""Errors that faults and load can cause."""
OVERTAKEN = ("other operations", "has a newer value")
"""OutcomeUnknown needs no fault if other writers overtake a retry: they push its id out of the register (R4), or
replace a write that an epoch change interrupted."""
NOT_WRITTEN = (errors.VersionConflict, errors.Unavailable)
"""Errors by which a call on one key, or a transaction, guarantees that it wrote nothing."""

Kind = Callable[["Caller"], Awaitable[None]]


class Caller:
    """
    Args:
        open_client: opens another client for the same user.
        restricted: whether the client has the role RESTRICTED instead of being an admin.
        open_as: opens a client for another user. None if the cluster has no access control.
    """

    def __init__(
        self,
        world: World,
        client: DHTClient,
        rng: random.Random,
        open_client: Callable[[], Awaitable[DHTClient]],
        *,
        restricted: bool = False,
        open_as: Callable[[Principal], Awaitable[DHTClient]] | None = None,
    ) -> None:
        self.world = world
        self.client = client
        self.rng = rng
        self.open_client = open_client
        self.open_as = open_as
        self.restricted = restricted
        self.timeout = world.timeout
        self.last_error: Exception | None = None
        self._may_be_denied = False

    async def call(self, kind: Kind, cancel_after: float | None = None) -> bool:
        """Makes one call, which must return or raise an error that the circumstances explain. Returns whether it
        succeeded."""
        world = self.world
        name = kind.__name__
        world.counts[name] += 1
        self._may_be_denied = False
        try:
            async with asyncio.timeout(cancel_after or world.watchdog_s) as watchdog:
                await kind(self)
        except DHTError as error:
            causes = list(error.failed.values()) if isinstance(error, BatchError) else [error]
            world.counts[f"error {type(causes[0]).__name__}"] += 1
            self.last_error = causes[0]
            if unexplained := [each for each in causes if not self._explains(each)]:
                world.find("error", f"{name} at {world.now():.3f}: {type(unexplained[0]).__name__}: {unexplained[0]}")
        except Exception as error:  # noqa: BLE001  # Any other exception is a finding.
            if not watchdog.expired():
                world.find("crash", f"{name}: {''.join(traceback.format_exception(error)[-4:])}")
            elif cancel_after is None:
                world.find("hang", f"{name} ran for {world.watchdog_s:g} s")
        else:
            return True
        return False

    def _explains(self, error: Exception) -> bool:
        if isinstance(error, AccessDenied):
            return self._may_be_denied
        if isinstance(error, errors.NotReady) and self._may_be_denied:  # A new node cannot deny anything yet.
            return True
        if isinstance(error, errors.OutcomeUnknown) and any(text in str(error) for text in OVERTAKEN):
            return True
        if isinstance(error, errors.StorageCorrupt):
            return self.world.damaged and self.world.unreplicated
        return isinstance(error, CONFLICTS) or (not self.world.strict and isinstance(error, TRANSIENT))

    async def new_client(self) -> DHTClient:
        try:
            return await self.open_client()
        except errors.ConnectFailed as error:
            raise errors.Unavailable(str(error)) from error

    # --- arguments

    def may_write(self, key: str) -> bool:
        return not self.restricted or not key.startswith(("k:", "bank:")) or key.startswith(RESTRICTED.write)

    def _pool(self, *, writes: bool) -> list[str]:
        """A restricted client mostly writes its own keys, or few of its writes would succeed."""
        if not writes and self.world.written and self.rng.random() < 0.3:
            return self.world.written
        return self.world.under("k:0") if writes and self.restricted and self.rng.random() < 0.9 else self.world.keys

    def key(self, *, writes: bool = False) -> str:
        """Returns a shared key. The first ones are hot."""
        pool = self._pool(writes=writes)
        return pool[int(len(pool) * self.rng.random() ** 3)]

    def keys(self, *, writes: bool = False) -> list[str]:
        """Returns adjacent or scattered shared keys."""
        pool = self._pool(writes=writes)
        count = self.rng.randint(1, self.world.span)
        first = int(len(pool) * self.rng.random() ** 2)
        return pool[first : first + count] if self.rng.getrandbits(1) else self.rng.sample(pool, min(count, len(pool)))

    def value(self) -> bytes:
        return self.world.value(self.rng.choice(self.world.sizes))

    def fresh(self) -> str:
        """Returns a key or prefix that no other call uses."""
        return f"fresh:{self.world.value().decode()}:"

    def prefix(self) -> str:
        key = self.rng.choice(self.world.written) if self.world.written and self.rng.getrandbits(1) else ""
        return self.rng.choice([each for each in self.world.prefixes if not key or key.startswith(each)])

    # --- recording

    def may_be_denied(self, keys: Iterable[str] | None = None) -> bool:
        """Allows AccessDenied for this call if it writes these keys without permission, or, for None, needs an admin.
        Returns whether it does."""
        denied = self.restricted if keys is None else not all(map(self.may_write, keys))
        self._may_be_denied |= denied
        return denied

    @contextlib.contextmanager
    def writing(
        self, items: Mapping[str, bytes | None], by: str, *, expires: bool = False, atomic: bool = False
    ) -> Iterator[None]:
        """Records the writes of the block. Forbidden writes are left out, so reading one is a finding. `atomic` says
        that the block writes everything or nothing."""
        denied = self.may_be_denied(items)
        shared = [key for key in items if key.startswith("k:")]
        self.world.written = shared or self.world.written
        allowed = [] if denied and atomic else filter(self.may_write, items)
        writes = {key: self.world.begin_write(key, items[key], by, expires=expires) for key in allowed}
        try:
            yield
        except NOT_WRITTEN:
            if atomic:
                for write in writes.values():
                    write.ended = -math.inf
            raise
        self.world.written = shared or self.world.written
        for key, write in writes.items():
            self.world.acknowledge(key, write)
        if denied and by != "delete_prefix":  # That call deletes only the keys that exist.
            self.world.find("access", f"{by} of {list(items)[:10]} succeeded for a restricted client")

    @contextlib.asynccontextmanager
    async def patience(self) -> AsyncIterator[None]:
        """Bounds a call that waits out faults instead of timing out."""
        try:
            async with asyncio.timeout(None if self.world.strict else 10 * self.timeout) as limit:
                yield
        except TimeoutError:
            if not limit.expired():
                raise
            raise errors.TimedOut("the caller stopped waiting") from None
