"""The calls with which the ranks of a parallel job wait for each other."""

from __future__ import annotations

import asyncio
import os
from datetime import timedelta
from typing import cast

from agi.core.dht.client.api.base import CallGroup, KeyValueClient
from agi.core.dht.client.ranks.barrier import Barrier
from agi.core.dht.client.ranks.environment import Rank, rank_of
from agi.core.dht.client.ranks.patient import KeyFollower, patiently
from agi.core.dht.errors import InvalidKey, InvalidRequest, TimedOut
from agi.core.dht.queues.arguments import seconds_of
from agi.core.dht.types import Consistency, check_value

WAIT_S = 1800.0
IDLE_BARRIERS_MAX = 15
"""A client keeps the watches of this many names open between their steps. A full node allows it 16 in all."""


class RankCalls(CallGroup):
    """The methods of `DHTClient` for the ranks of a parallel job."""

    _barriers: dict[tuple[str, Rank, str], Barrier]

    async def barrier(
        self, name: str, *, rank: int | None = None, size: int | None = None, timeout: float | timedelta | None = None
    ) -> None:
        """Waits until all ranks of a job have called this with the same name (docs/hpc.md).

        A name can be used again, by a later run or in a loop, where that is cheaper than a new name for each step. Give
        a smaller group its own name, or it rewrites the larger group's last list at every step.

        After a timeout or an interruption, this client's next call with that name continues the same step, so pass
        `all_gather` the same value. A rank that dies after it has arrived still counts, and its replacement joins the
        next step.

        Ranks meet only those of their own job, whose id the variable AGI_DHT_JOB overrides. Set it also if the hosts
        of a torchrun job give different --master-addr names. Jobs inherit the variable from their submitter, but a
        value "within:ID" counts only in the batch job ID. So does "within:ID:NAME", whose ranks meet under NAME.

        The keys start with `barrier:NAME:`, so a role must be able to read and write that prefix. They expire 15
        minutes after the name was last used.

        Args:
            rank: this process's number, from 0. The default is from the variables of the job's launcher.
            size: the number of ranks, with the same default.
            timeout: in seconds. The default is 30 minutes.

        Raises TimedOut, which takes up to 2 s more to name the missing ranks. Raises InvalidRequest if the job cannot
        be told from others, or if the ranks disagree about the size. A rank that arrives after such a disagreement, or
        whose number is too high for the others' size, times out instead, with both sizes in the error.
        """
        await self._meet("barrier", name, None, rank_of(rank, size, os.environ), timeout)

    async def all_gather(
        self,
        name: str,
        value: bytes,
        *,
        rank: int | None = None,
        size: int | None = None,
        timeout: float | timedelta | None = None,
    ) -> list[bytes]:
        """Like `barrier`, but returns the value of every rank, in the order of the ranks.

        Every 32nd rank stores the whole list, and every rank reads it, so it suits lists of up to a few megabytes. For
        large values, gather their keys.

        Raises InvalidValue, and the errors of `barrier`. If it continues a step with another value, it raises
        InvalidRequest in case the other ranks have already gathered the first one.
        """
        own = rank_of(rank, size, os.environ)
        value = check_value(value)
        values = await self._meet("all_gather", name, value, own, timeout)
        if values[own.number] != value:
            raise InvalidRequest(
                f"{name!r} has gathered the value of rank {own.number}'s interrupted call, which this call continued: "
                "pass the same value again after a timeout"
            )
        return [values[each] for each in range(own.size)]

    async def wait_for(self, key: str, *, timeout: float | timedelta | None = None) -> bytes:
        """Returns a key's value as soon as it has one, even if an earlier run has written it.

        `timeout` is in seconds, and the default is 30 minutes. Raises InvalidKey, TimedOut.
        """
        client = cast(KeyValueClient, self)
        seconds = _seconds(timeout)
        follower = KeyFollower(client, key)
        problem = "could not be read"
        try:
            async with asyncio.timeout(seconds):
                value = await patiently(client, lambda s: client.get(key, consistency=Consistency.QUORUM, timeout=s))
                if value is not None:
                    return value
                self._core.check_can_wait(f"the key {key[:64]!r} does not exist")
                problem = "did not appear"
                return await follower.next_value()
        except TimeoutError:
            raise TimedOut(f"the key {key[:64]!r} {problem} within {seconds:g} s") from None
        finally:
            await follower.close()

    async def _meet(
        self, method: str, name: str, value: bytes | None, rank: Rank, timeout: float | timedelta | None
    ) -> dict[int, bytes]:
        if not isinstance(name, str) or not name:
            raise InvalidKey(f"a barrier's name must be a non-empty str; got {name!r:.40}")
        self._core.live()
        seconds = _seconds(timeout)
        barriers = self._barriers
        which = (name, rank, method)
        has_met = any(each[1] == rank and not barriers[each].may_span_jobs for each in barriers)
        idle = [each for each in barriers if each != which and not barriers[each].is_unfinished]
        for each in idle:
            # The state of another size or method is outdated once this call has written the same keys.
            if len(barriers) > IDLE_BARRIERS_MAX or (each[0], each[1].number) == (name, rank.number):
                await barriers.pop(each).close()
        barriers[which] = barriers.pop(which) if which in barriers else Barrier(cast(KeyValueClient, self), *which)
        if has_met:
            barriers[which].may_span_jobs = False
        return await barriers[which].step(value, seconds)


def _seconds(timeout: float | timedelta | None) -> float:
    return WAIT_S if timeout is None else seconds_of("timeout", timeout, 0.001)
