"""Locates a queue's jobs, for the reports of runs in which jobs went missing."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from agi.core.dht.protocol.formats.chunked_list import MEMBERS, PIECE, Segment, decode_index, members_of
from agi.core.dht.protocol.registers.queues import head_of, job_of
from agi.core.dht.queues.admin import dead_jobs
from agi.core.dht.queues.keys import QueueKeys
from agi.core.dht.queues.operations import QueueSteps, dead_record_of
from agi.core.dht.queues.outbox import outbox_entry_of

JOBS_MAX = 10_000
SHOWN = 3


async def describe_missing(steps: QueueSteps, missing: Collection[str]) -> str:
    """Describes where the jobs with these bodies are: a count and some examples for each location."""
    found = await _places(steps)
    places: dict[str, list[str]] = {}
    for name in sorted(missing):
        places.setdefault(found.get(name, "nowhere"), []).append(name)
    return "; ".join(f"{len(names)} {place}, such as {names[:SHOWN]}" for place, names in places.items())


def dumped_jobs(keys: QueueKeys, dump: Mapping[str, bytes]) -> set[str]:
    """Returns the bodies of all jobs in a dump. Raises KeyError if it lacks a chunk."""
    head = head_of(dump.get(keys.head))
    runs = [*head.runs, *(each.run for each in head.again), *(each.run for each in head.taken)]
    packed = []
    while runs:
        run = runs.pop()
        if run.level > PIECE:
            runs += decode_index(dump[keys.chunk_key(run.id)])
        else:
            packed += run.members or members_of(dump[keys.chunk_key(run.id)])[run.start : run.start + run.count]
    packed += [value for key, value in dump.items() if key.startswith(keys.later)]
    packed += [dead_record_of(value)[0] for key, value in dump.items() if key.startswith(keys.dead)]
    outbox = [job for key, value in dump.items() if key.startswith(keys.outbox) for job in outbox_entry_of(value).jobs]
    return {_name(job.body) for job in (*map(job_of, packed), *outbox)}


async def _places(steps: QueueSteps) -> dict[str, str]:
    """Returns each job's location. A job in several locations is reported at the first one found."""
    keys = steps.keys
    store = steps.store
    places = dict[str, str]()
    async for _, _, dead in dead_jobs(steps):
        places[_name(dead.body)] = f"dead ({dead.error})"
    for key, value in await store.scan(keys.later, f"{keys.later}~", JOBS_MAX):
        late_s = (store.wall_ms() - int(key.removeprefix(keys.later)[:13])) / 1000
        places[_name(job_of(value).body)] = f"delayed, due {late_s:.0f} s ago"
    head = await steps.head()
    for run in head.runs:
        await _read(steps, run, "waiting", places)
    for again in head.again:
        await _read(steps, again.run, "waiting again", places)
    for taken in head.taken:
        lease = keys.worker(taken.worker)
        state = "dead" if (await store.get([lease]))[lease] is None else "alive"
        await _read(steps, taken.run, f"running at {taken.worker} ({state})", places)
    return places


async def _read(steps: QueueSteps, run: Segment, place: str, places: dict[str, str]) -> None:
    """Records the location of each job in a segment."""
    members = run.members
    if run.level != MEMBERS:
        key = steps.keys.chunk_key(run.id)
        value = (await steps.store.get([key]))[key]
        if value is None:
            places[f"piece {run.id.hex()}"] = f"{place}, without their chunk"
            return
        if run.level > PIECE:
            for each in decode_index(value):
                await _read(steps, each, place, places)
            return
        members = members_of(value)[run.start : run.start + run.count]
    for member in members:
        places[_name(job_of(member).body)] = place


def _name(body: bytes) -> str:
    return body.decode(errors="replace").rstrip()
