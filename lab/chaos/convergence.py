"""Checks after the faults that the cluster recovers, its replicas converge, and no acknowledged data is lost."""

from __future__ import annotations

import asyncio

from agi.core.dht.client import DHTClient, LiveCopy
from agi.core.dht.errors import DHTError, Unavailable
from lab.chaos.auditor import Held, PromiseChecker, PromiseKind, same
from lab.chaos.load import PREFIX
from lab.chaos.nodes import ChaosNodes
from lab.chaos.report import RunJournal

WHOLE_TIMEOUT_S = 120.0
EQUAL_TIMEOUT_S = 60.0
NOTIFY_TIMEOUT_S = 30.0
READ_TIMEOUT_S = 10.0
IN_FLIGHT_MAX = 16
"""Maximum number of concurrent requests."""
POLL_S = 0.5


async def settle(nodes: ChaosNodes, client: DHTClient, auditor: PromiseChecker, journal: RunJournal) -> None:
    """Checks the cluster once the faults are healed and the load has stopped. Reports every problem to the auditor."""
    began = journal.now
    try:
        await _wait_members(nodes, client, journal)
        await client.wait_healthy(WHOLE_TIMEOUT_S)
    except DHTError as error:
        auditor.found(PromiseKind.UNHEALTHY, "cluster", str(error), journal.now)
    journal.figures["whole_s"] = round(journal.now - began, 2)
    journal.say(f"recovered after {journal.now - began:.1f} s")
    await repair(client, auditor, journal)
    await check_keys(client, auditor, journal, PREFIX)


async def repair(client: DHTClient, auditor: PromiseChecker, journal: RunJournal) -> None:
    """Runs a round of anti-entropy on every node."""
    repaired = await client.repair()
    for name, state in repaired.items():
        if "error" in state or state["failed"]:
            auditor.found(PromiseKind.UNHEALTHY, name, f"repair: {state.get('error') or state['failed']}", journal.now)
    states = await client.status()
    journal.figures["reclaimed"] = sum(int(state.get("reclaim", {}).get("reclaimed", 0)) for state in states.values())
    journal.figures["repaired"] = sum(int(state.get("differences", 0)) for state in repaired.values())


async def check_keys(client: DHTClient, auditor: PromiseChecker, journal: RunJournal, prefix: str) -> None:
    """Checks the replicas and the value of each of the auditor's keys, which must be all keys with this prefix."""
    began = journal.now
    located = await _wait_equal(client, auditor.keys, journal)
    journal.figures["equal_s"] = round(journal.now - began, 2)
    journal.say(f"replicas compared in {journal.now - began:.1f} s")
    await _read_all(client, auditor, located, journal, prefix)


async def _wait_members(nodes: ChaosNodes, client: DHTClient, journal: RunJournal) -> None:
    """Waits for joins and leaves to finish, so that the members, the expected nodes and the running nodes all match.
    Raises Unavailable.

    A node that was removed while it was down finds out when it restarts, and exits.
    """
    until = journal.now + WHOLE_TIMEOUT_S
    while True:
        try:
            members = sorted(str(member["node_id"]) for member in (await client.topology())["members"])
        except DHTError:
            members = []
        wanted = sorted(node.name for node in nodes.all.values() if node.wanted)
        listening = sorted(node.name for node in nodes.all.values() if node.listens)
        if members == wanted == listening:
            return
        if journal.now > until:
            told = f"members are {', '.join(members)}, {', '.join(wanted)} should run, {', '.join(listening)} do"
            raise Unavailable(f"after {WHOLE_TIMEOUT_S:g} s {told}")
        await asyncio.sleep(POLL_S)


async def _wait_equal(client: DHTClient, keys: list[str], journal: RunJournal) -> dict[str, dict[str, Held]]:
    """Returns every key's state on its replicas, once they agree or the wait times out. It avoids reads, which would
    trigger read repair."""
    located: dict[str, dict[str, Held]] = {}
    until = journal.now + EQUAL_TIMEOUT_S
    waiting = keys
    places = asyncio.Semaphore(IN_FLIGHT_MAX)

    async def locate(key: str) -> None:
        async with places:
            try:
                replicas = (await client.locate(key))["replicas"]
            except DHTError:
                located.setdefault(key, {})
            else:
                located[key] = {name: Held.of(held) for name, held in replicas.items()}

    while True:
        await asyncio.gather(*map(locate, waiting))
        waiting = [key for key in waiting if not same(located[key])]
        if not waiting or journal.now > until:
            return located
        await asyncio.sleep(POLL_S)


async def _read_all(
    client: DHTClient, auditor: PromiseChecker, located: dict[str, dict[str, Held]], journal: RunJournal, prefix: str
) -> None:
    places = asyncio.Semaphore(IN_FLIGHT_MAX)
    values: dict[str, bytes | None] = {}

    async def read(key: str) -> None:
        async with places:
            try:
                entry = await client.get_entry(key, timeout=READ_TIMEOUT_S)
            except DHTError as error:
                auditor.found(PromiseKind.UNREADABLE, key, str(error), journal.now)
                return
        values[key] = None if entry is None else entry.value
        auditor.final(key, values[key], 0 if entry is None else entry.version, located[key], journal.now)

    await asyncio.gather(*map(read, auditor.keys))
    try:
        found = {key: value async for key, value in client.iterate(prefix, timeout=READ_TIMEOUT_S)}
    except DHTError as error:
        auditor.found(PromiseKind.UNREADABLE, prefix, f"scan: {error}", journal.now)
    else:
        auditor.scanned(found, values, journal.now)


async def compare_copy(copy: LiveCopy, client: DHTClient, auditor: PromiseChecker, journal: RunJournal) -> None:
    """Checks a live copy that a client maintained throughout the faults (docs/watch.md)."""
    began = journal.now
    while True:
        try:
            found = dict(await client.scan(PREFIX, timeout=READ_TIMEOUT_S))
            wrong = sorted({key for key, _ in found.items() ^ copy.items()})
        except DHTError as error:
            auditor.found(PromiseKind.COPY, PREFIX, str(error), journal.now)
            return
        if not wrong:
            break
        if journal.now > began + NOTIFY_TIMEOUT_S:
            auditor.found(
                PromiseKind.COPY, wrong[0], f"{len(wrong)} of {len(found)} values were not delivered", journal.now
            )
            return
        await asyncio.sleep(POLL_S)
    journal.figures["copied"] = len(found)
