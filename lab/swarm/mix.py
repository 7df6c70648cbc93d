"""The table of all kinds of calls, and the checks once the cluster is at rest.

Add a kind to a family for every new public call. A test fails for a call that no kind makes.
"""

from __future__ import annotations

import asyncio
import random

from lab.swarm import arguments, features, jobs, keys, queue_backups, rate_limits, roles, streams
from lab.swarm.caller import Caller, Kind

Family = tuple[Kind, ...]
"""Calls that take much the same path through the code."""

WRITERS: tuple[Family, ...] = (
    (keys.put, keys.put_burst, keys.put_many, keys.reconnect, keys.put_redis_list),
    (keys.delete, keys.delete_many, keys.delete_prefix, keys.put_expiring),
    (keys.write_conditionally, keys.update, keys.touch),
    (keys.transact, keys.transact_wide, keys.transact_slowly),
)
READERS: tuple[Family, ...] = (
    (keys.get, keys.get_many, keys.get_entries),
    (keys.scan, keys.iterate, keys.count),
    (keys.watch, keys.copy, keys.cache),
)
"""The calls that write, and that only read, the shared keys."""
STREAMS: Family = (streams.append, streams.write_events, streams.read_events, streams.follow_events, streams.end_stream)
FEATURES: tuple[Family, ...] = (
    (features.incr, features.lock, arguments.count_privately, arguments.malformed, rate_limits.reserve),
    (keys.come_and_go,),
    (features.transfer, features.transfer_burst),
    (features.large, features.read_immutable, features.put_fresh),
    (features.add_jobs, features.take_jobs, features.work, features.manage_queue, queue_backups.dump_queue),
    (features.add_jobs, features.work, queue_backups.dump_queue, queue_backups.lose_chunk),
    (
        jobs.follow_jobs,
        jobs.steer_jobs,
        jobs.map_jobs,
        jobs.join_jobs,
        jobs.compete_for_jobs,
        jobs.run_agent,
        jobs.configure_queue,
        jobs.hold_permit,
    ),
    (features.search, features.manage_collection, arguments.typed_fields, arguments.invalid),
    STREAMS,
)
"""Calls with keys of their own, which the calls of a family share."""
OPERATIONS: Family = (
    features.inspect,
    features.repair,
    features.snapshot,
    features.change_members,
    roles.change_roles,
)
WAITS: set[Kind] = {
    keys.watch,
    keys.copy,
    keys.cache,
    keys.transact_slowly,
    features.take_jobs,
    features.work,
    jobs.follow_jobs,
    jobs.steer_jobs,
    jobs.join_jobs,
    jobs.compete_for_jobs,
    jobs.run_agent,
    jobs.map_jobs,
    streams.follow_events,
    features.manage_collection,
    features.repair,
    features.snapshot,
    features.change_members,
    queue_backups.lose_chunk,
    roles.change_roles,
}
"""These calls mostly wait. They need a task of their own, or they would starve the others."""
SIMULATED: set[Kind] = {
    keys.put_redis_list,
    arguments.malformed,
    queue_backups.dump_queue,
    queue_backups.lose_chunk,
    roles.change_roles,
    jobs.run_agent,
    *STREAMS,
    rate_limits.reserve,
}
"""The soak omits these. It has a real Redis port and no certificates, and the blocking client hides its core and
has other iterators."""
ALL = tuple(dict.fromkeys(kind for family in (*WRITERS, *READERS, *FEATURES, OPERATIONS) for kind in family))
READS = {kind for family in READERS for kind in family}
KINDS = tuple(kind for kind in ALL if kind not in SIMULATED)
QUICK = tuple(kind for kind in KINDS if kind not in WAITS)
WAITING = tuple(kind for kind in KINDS if kind in WAITS)
AT_REST = (
    features.put_fresh,
    keys.iterate,
    keys.count,
    keys.get_many,
    keys.copy,
    features.transfer,
    features.incr,
    features.lock,
    features.large,
    features.search,
    streams.read_all_streams,
)


def draw(seed: int) -> list[Kind]:
    """Returns the calls of a seed. Most seeds get only a few that meet on the same keys, because a race between two
    calls is rare unless both are frequent (Groce et al., "Swarm Testing", 2012)."""
    rng = random.Random(f"{seed}/calls")
    choice = rng.random()
    if choice < 0.2:
        share = rng.choice((0.15, 0.3, 0.6))
        return [kind for kind in ALL if rng.random() < share] or list(ALL)
    if choice < 0.75:
        families = rng.sample(WRITERS, 2) + rng.sample(READERS, rng.randint(1, 2))
        kinds = [kind for family in families for kind in rng.sample(family, rng.choice((1, 1, 2)))]
    else:
        kinds = list(dict.fromkeys(kind for family in rng.sample(FEATURES, rng.randint(1, 2)) for kind in family))
    return kinds + rng.sample(OPERATIONS, rng.choice((0, 0, 0, 1)))


async def check_at_rest(caller: Caller, attempts: int = 5, patience_s: float = 60.0) -> None:
    """Checks that without faults and other clients every feature works, and that no acknowledged job was lost."""
    for kind in AT_REST:
        for _ in range(attempts):
            if await caller.call(kind):
                break
            await asyncio.sleep(caller.timeout)
        else:
            caller.world.find("liveness", f"{kind.__name__} failed {attempts} times at rest: {caller.last_error!r}")
            return
    await features.drain_queue(caller, patience_s)
