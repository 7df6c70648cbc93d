"""The call of the mix that changes roles and revokes users."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable

from agi.core.dht import errors
from agi.core.dht.client import DHTClient
from agi.core.dht.client.api.base import core_of
from agi.core.dht.protocol.access import READER, USER, Principal
from agi.core.dht.protocol.roles import Role, RoleCommand, pack, table_of
from lab.swarm.caller import Caller

PROPAGATE_S = 2.0
OWN = Role(read=("fresh:{user}:",), write=("fresh:{user}:",))
INVALID = (
    RoleCommand("set", READER, OWN),
    RoleCommand("set", "open", Role(read=("fresh:{user}",))),
    RoleCommand("set", "long", Role(read=("k" * 2000,))),
    RoleCommand("remove", "unknown"),
    RoleCommand("revoke", "not a name"),
    RoleCommand("rename", "unknown"),
)


async def change_roles(caller: Caller) -> None:
    """Takes a new user through a role's life: it is set, removed, and the user is revoked. Without faults, each change
    is in force on all nodes after PROPAGATE_S, also for a client that is already connected."""
    if caller.open_as is None or caller.restricted:
        return
    world = caller.world
    name = f"u{caller.world.value().decode()}"
    own = f"fresh:{name}:key"
    shared = caller.key()
    is_reader = bool(caller.rng.getrandbits(1))
    settled = world.strict and not world.grows and caller.rng.random() < 0.3

    async def order(what: RoleCommand, client: DHTClient = caller.client) -> object:
        session = core_of(client).live()
        table = await session.query(caller.rng.choice(sorted(session.cluster.nodes)), "access", pack(what))
        await asyncio.sleep(PROPAGATE_S * settled)
        return table

    async def refused(what: str, call: Awaitable[object], *kinds: type[Exception], certain: bool = True) -> None:
        with contextlib.suppress(*kinds, errors.NotReady):  # A new node cannot deny anything yet.
            await call
            if certain:
                world.find("access", f"{what} succeeded at {world.now():.3f}")

    # Admins that compete may be told to try again, and a node may leave.
    with contextlib.suppress(errors.Unavailable, errors.OutcomeUnknown, errors.TransportError):
        await refused("an invalid role command", order(caller.rng.choice(INVALID)), errors.InvalidRequest)
        if table_of(await order(RoleCommand("set", name, OWN))).roles.get(name) != OWN:
            world.find("access", f"the role {name} is missing after it was set")
        user = Principal("dht", USER, name, (name, READER) if is_reader else (name,), since=caller.rng.choice((0, 1)))
        async with await caller.open_as(user) as guest:
            with contextlib.suppress(*() if settled else (errors.AccessDenied,)):
                await guest.put(own, b"", timeout=caller.timeout)
            await refused("a write of another's key", guest.put(shared, caller.value()), errors.AccessDenied)
            if not is_reader:
                await refused("a read of another's key", guest.get_many([own, shared]), errors.DHTError)
                await refused("a scan of another's keys", guest.scan("k:", 1), errors.AccessDenied)
            await refused("a role command of a user", order(RoleCommand("show"), guest), errors.AccessDenied)
            try:
                table = await order(RoleCommand("remove", name))
            except errors.InvalidRequest as error:
                # Unlike a real link, a faulty simulated one may deliver the command twice, and the copy finds no role.
                if world.strict or "there is no role" not in error.message:
                    raise
                table = await order(RoleCommand("meet", name))  # Unlike "show", it reads the table under consensus.
            if name in table_of(table).roles:
                world.find("access", f"the role {name} still exists after it was removed")
            await refused("a write without a role", guest.put(own, b""), errors.AccessDenied, certain=settled)
        await order(RoleCommand("revoke", name))

        async def connect() -> None:
            assert caller.open_as is not None
            await (await caller.open_as(user)).close()

        await refused("a revoked user's connection", connect(), errors.IdentityRefused, certain=settled)
