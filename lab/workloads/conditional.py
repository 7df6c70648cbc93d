"""Operations on keys under consensus in a simulated cluster. Every call is recorded for the linearizability checker.

Registers get compare-and-set, conditional and plain writes, deletes and reads. Counters get increments and reads. Sets
gain and lose members through compare-and-set and `update`, and are also deleted and recreated.

A plain write can take effect twice if its key is not yet under consensus (V2), so the history then gets a second write
with an unknown outcome. With `fresh_s`, workers keep switching to new registers while others still use the old ones.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Sequence
from enum import StrEnum

from agi.core.dht.client import DHTClient
from agi.core.dht.client.api.base import core_of
from agi.core.dht.client.cluster.health import HealthEvent
from agi.core.dht.errors import ClockSkew, DHTError, InvalidRequest, Unavailable, VersionConflict
from agi.core.dht.testing.checks import Finding
from agi.core.dht.testing.history import Function, OpenOperation, OperationHistory
from agi.core.dht.testing.linearizability import Verdict, check
from agi.core.dht.types import Consistency

CHECK_LIMIT = 200_000
"""Maximum number of configurations that the checker explores per key."""
RACE_SHARE = 0.5
"""Fraction of a worker's first calls on a new key that race a plain put against a create, which makes it a register."""
TWICE = b"~"
"""Values with this prefix may have been written twice, and so have two versions."""
MEMBERS_MAX = 4
"""Maximum number of members in a set."""
REMOVE_SHARE = 0.3
"""Fraction of updates that remove a member from a set that is not full."""


class _Present(Exception):
    """Aborts an update that would create a set, because the set already exists."""


class _Do(StrEnum):
    CAS = "cas"
    CREATE = "create"
    READ = "read"
    READ_LINEARIZABLE = "read linearizable"
    WRITE = "write"
    PLAIN_WRITE = "plain write"
    DELETE = "delete"
    VERSIONED = "versioned"


_WEIGHTS = {
    _Do.CAS: 5.0,
    _Do.CREATE: 1.0,
    _Do.READ: 2.0,
    _Do.READ_LINEARIZABLE: 1.0,
    _Do.WRITE: 1.0,
    _Do.PLAIN_WRITE: 1.5,
    _Do.DELETE: 0.7,
    _Do.VERSIONED: 2.0,
}


class ConditionalWork:
    """One worker's operations on registers, counters and sets.

    Args:
        value_of: returns a new unique value.
        fresh_s: how long a register is used before a new one replaces it; 0 to never replace it.
    """

    def __init__(
        self,
        process: str,
        history: OperationHistory,
        registers: Sequence[str],
        counters: Sequence[str],
        rng: random.Random,
        value_of: Callable[[], bytes],
        fresh_s: float,
        now_s: Callable[[], float],
        sets: Sequence[str] = (),
    ) -> None:
        self._process = process
        self._history = history
        self._registers = list(registers)
        self._counters = list(counters)
        self._sets = list(sets)
        self.rng = rng
        self._value_of = value_of
        self._fresh_s = fresh_s
        self._now_s = now_s
        self._seen: dict[str, bytes | None] = {}
        # Keys that are certainly under consensus. A plain call that succeeds does not prove that.
        self._decided: set[str] = set()
        self._calls = 0

    async def perform(self, client: DHTClient, timeout: float) -> None:
        """Makes and records one call."""
        key = self.rng.choice([*self._registers, *self._counters, *self._sets])
        if key in self._counters:
            await self._count(client, key, timeout)
            return
        if key in self._sets:
            await self._change_set(client, key, timeout)
            return
        if self._fresh_s:
            key = f"{key}.{int(self._now_s() / self._fresh_s)}"
            if key not in self._decided and self.rng.random() < RACE_SHARE:
                await asyncio.gather(
                    self._swap(client, key, None, self._value_of(), timeout, create=True),
                    self._write(client, key, Consistency.QUORUM, timeout),
                )
                return
        what = self.rng.choices(list(_WEIGHTS), list(_WEIGHTS.values()))[0]
        match what:
            case _Do.READ:
                await self.read(client, key, Consistency.QUORUM, timeout)
            case _Do.READ_LINEARIZABLE:
                await self.read(client, key, Consistency.LINEARIZABLE, timeout)
            case _Do.WRITE:
                await self._write(client, key, Consistency.LINEARIZABLE, timeout)
            case _Do.PLAIN_WRITE:
                await self._write(client, key, Consistency.QUORUM, timeout)
            case _Do.DELETE:
                await self._delete(client, key, timeout)
            case _Do.VERSIONED:
                await self._versioned(client, key, timeout)
            case _:
                expected = None if what is _Do.CREATE else self._seen.get(key)
                create = what is _Do.CREATE and self.rng.getrandbits(1) == 1
                await self._swap(client, key, expected, self._value_of(), timeout, create=create)

    async def _write(self, client: DHTClient, key: str, level: Consistency, timeout: float) -> None:
        twice = level is not Consistency.LINEARIZABLE and key not in self._decided
        value = (TWICE if twice else b"") + self._value_of()
        handle = self._invoke(Function.WRITE, key, value.decode())
        if twice:
            self._invoke(Function.WRITE, key, value.decode()).info()
        try:
            await client.put(key, value, consistency=level, timeout=timeout)
        except DHTError as error:
            record_failure(handle, error)
        else:
            handle.ok()
            self._seen[key] = value
            if level is Consistency.LINEARIZABLE:
                self._decided.add(key)

    async def _delete(self, client: DHTClient, key: str, timeout: float) -> bool:
        """Makes and records a plain deletion. Returns whether it succeeded."""
        handle = self._invoke(Function.DELETE, key, None)
        if key not in self._decided:
            self._invoke(Function.DELETE, key, None).info()
        try:
            await client.delete(key, timeout=timeout)
        except DHTError as error:
            record_failure(handle, error)
            return False
        handle.ok()
        self._seen[key] = None
        return True

    async def _swap(
        self,
        client: DHTClient,
        key: str,
        expected: bytes | None,
        value: bytes | None,
        timeout: float,
        *,
        create: bool = False,
    ) -> None:
        handle = self._invoke(Function.CAS, key, [_text(expected), _text(value)])
        try:
            if create and value is not None:
                await client.put(key, value, if_absent=True, timeout=timeout)
            else:
                await client.compare_and_set(key, expected, value, timeout=timeout)
        except VersionConflict:
            handle.ok(False)
            self._decided.add(key)
        except DHTError as error:
            record_failure(handle, error)
        else:
            handle.ok()
            self._knows(key, value)

    async def _change_set(self, client: DHTClient, key: str, timeout: float) -> None:
        """Adds or removes a member, or reads, deletes or creates the set."""
        drawn = self.rng.random()
        if drawn < 0.15:
            await self.read(client, key, Consistency.QUORUM, timeout)
        elif drawn < 0.2:
            await self._delete(client, key, timeout)
        elif drawn < 0.3:
            await self._begin(client, key, timeout)
        elif drawn < 0.6:
            before = self._seen.get(key)
            after = self._other(before)
            if before is not None or after is not None:
                await self._swap(client, key, before, after, timeout)
                self._seen.pop(key, None)  # If the swap failed, the present value is unknown, so it is read.
                await self.read(client, key, Consistency.QUORUM, timeout)
        else:
            await self._update(client, key, timeout)

    async def _update(self, client: DHTClient, key: str, timeout: float) -> None:
        """Modifies a set with `update`, recording each attempt as a compare-and-set from the value passed to the
        function.

        An attempt that lost to another write changed nothing. It does not prove that the value differed, though,
        because the old value may have been restored since. The value passed in may never even have been committed.
        """
        swap: OpenOperation | None = None

        def change(value: bytes | None) -> bytes | None:
            nonlocal swap
            if swap is not None:
                swap.fail()
            after = self._other(value)
            swap = self._invoke(Function.CAS, key, [_text(value), _text(after)])
            return after

        try:
            after = await client.update(key, change, timeout=timeout)
        except VersionConflict:
            if swap is not None:
                swap.fail()
        except DHTError as error:
            if swap is not None:
                record_failure(swap, error)
        else:
            assert swap is not None
            swap.ok()
            self._knows(key, after)

    async def _begin(self, client: DHTClient, key: str, timeout: float) -> DHTError | None:
        """Creates the key with an `update` whose function raises if the key exists. That exception counts as a read, so
        it is only correct if the function saw the latest value. Returns the error if the call failed."""
        read = self._invoke(Function.READ, key, None)
        value = self._value_of()
        swap: OpenOperation | None = None

        def change(before: bytes | None) -> bytes:
            nonlocal swap
            if swap is not None:
                swap.fail()
                swap = None
            if before is not None:
                raise _Present(before)
            swap = self._invoke(Function.CAS, key, [None, _text(value)])
            return value

        try:
            await client.update(key, change, timeout=timeout)
        except _Present as present:
            read.ok(_text(present.args[0]))
            return None
        except DHTError as error:
            read.fail()
            if swap is not None:
                swap.fail() if isinstance(error, VersionConflict) else record_failure(swap, error)
            return error
        read.fail()
        assert swap is not None
        swap.ok()
        self._knows(key, value)
        return None

    async def begin_again(self, client: DHTClient, key: str, timeout: float) -> str:
        """Deletes a key and recreates it, in two ways, with no concurrent writers. Returns a description of any
        failure."""
        view = core_of(client).live().cluster
        for create in (False, True, False):
            usual = view.decider(key.encode())
            if usual is not None:  # Delete through another node, so that the usual coordinator has a stale value.
                view.note(usual, HealthEvent.FELL_SILENT)
            deleted = await self._delete(client, key, timeout)
            if usual is not None:
                view.note(usual, HealthEvent.HEARD)
            if not deleted:
                return f"{key} cannot be deleted"
            if create:
                await self._swap(client, key, None, self._value_of(), timeout, create=True)
                error = None if self._seen[key] is not None else DHTError("put(if_absent=True) failed")
            else:
                error = await self._begin(client, key, timeout)
            if error is not None:
                return f"{key} was deleted, and a first value is refused: {error}"
        return ""

    def _other(self, value: bytes | None) -> bytes | None:
        """Returns the set with one member added or removed, or None if it becomes empty."""
        members = [] if value is None else value.decode().split(",")
        if len(members) >= MEMBERS_MAX or (members and self.rng.random() < REMOVE_SHARE):
            members.remove(self.rng.choice(members))
        else:
            members.append(self._value_of().decode().rstrip("."))
        return ",".join(sorted(members)).encode() or None

    async def _versioned(self, client: DHTClient, key: str, timeout: float) -> None:
        """Reads a value and overwrites it conditionally on its version, recorded as a compare-and-set from that value.

        If the value may have been written twice, a conflict does not prove that the value has changed.
        """
        handle = self._invoke(Function.READ, key, None)
        try:
            entry = await client.get_entry(key, timeout=timeout)
        except DHTError as error:
            record_failure(handle, error)
            return
        handle.ok(None if entry is None else entry.value.decode())
        if entry is None:
            return
        value = self._value_of()
        handle = self._invoke(Function.CAS, key, [entry.value.decode(), value.decode()])
        try:
            await client.put(key, value, if_version=entry.version, timeout=timeout)
        except VersionConflict:
            if entry.value.startswith(TWICE):
                handle.fail()
            else:
                handle.ok(False)
        except DHTError as error:
            record_failure(handle, error)
        else:
            handle.ok()
            self._knows(key, value)

    async def read(self, client: DHTClient, key: str, level: Consistency, timeout: float) -> bool:
        """Makes and records a read. Returns whether it succeeded."""
        handle = self._invoke(Function.READ, key, None)
        try:
            value = await client.get(key, consistency=level, timeout=timeout)
        except DHTError as error:
            record_failure(handle, error)
            return False
        self._seen[key] = value
        if key in self._counters:
            handle.ok(None if value is None else int(value))
        else:
            handle.ok(None if value is None else value.decode())
        return True

    async def _count(self, client: DHTClient, key: str, timeout: float) -> None:
        if self.rng.random() < 0.2:
            await self.read(client, key, Consistency.QUORUM, timeout)
            return
        delta = self.rng.choice((1, 1, 2, -1))
        handle = self._invoke(Function.INCR, key, delta)
        try:
            total = await client.incr(key, delta, timeout=timeout)
        except DHTError as error:
            record_failure(handle, error)
        else:
            handle.ok(total)

    def _invoke(self, function: Function, key: str, value: str | int | list[str | None] | None) -> OpenOperation:
        # A call with an unknown outcome may still be running, so record each call as a separate process.
        self._calls += 1
        given = list(value) if isinstance(value, list) else value
        return self._history.invoke(f"{self._process}.{self._calls}", function, key, given)  # type: ignore[arg-type]  # a list of str is a list of values

    def _knows(self, key: str, value: bytes | None) -> None:
        """Notes that this worker wrote the value under consensus."""
        self._seen[key] = value
        self._decided.add(key)


def _text(value: bytes | None) -> str | None:
    return None if value is None else value.decode()


def record_failure(handle: OpenOperation, error: BaseException) -> None:
    """Records an operation that raised this error. Only some errors guarantee that nothing was written (D3)."""
    if isinstance(error, Unavailable | InvalidRequest | ClockSkew):
        handle.fail()
    else:
        handle.info()


def judge(history: OperationHistory) -> list[Finding]:
    """Returns a Finding for each object that is not linearizable or is undecided."""
    result = check(history.operations, limit=CHECK_LIMIT)
    if result.verdict is Verdict.LINEARIZABLE:
        return []
    kind = "linearizable" if result.verdict is Verdict.VIOLATION else "undecided"
    return [Finding(kind, result.describe())]
