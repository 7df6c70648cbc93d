"""Finds jobs that wait for each other (J15). It takes a reused key or a postponement to make such a cycle."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from graphlib import CycleError, TopologicalSorter
from itertools import groupby
from typing import TypeAlias

from agi.core.dht.errors import AccessDenied
from agi.core.dht.jobs.gates import Dependency, read_dependencies, read_gates
from agi.core.dht.jobs.records import JOB_ID_BYTES
from agi.core.dht.queues.keys import QueueKeys
from agi.core.dht.queues.store import QueueStore

Graph: TypeAlias = Mapping[Dependency, list[Dependency]]
"""The dependencies of each job. One that is not blocked counts as having none."""


class SearchTooDeep(Exception):  # control flow, not an error
    """The jobs wait for a longer chain of jobs than the search may follow."""


async def find_cycles(
    store: QueueStore, jobs: Graph, depth_max: float = math.inf
) -> dict[Dependency, list[Dependency]]:
    """Returns a shortest path of blocked jobs back to itself, for each of these jobs that has one. It reads each job
    that they wait for once. Raises SearchTooDeep."""
    graph = dict(jobs)
    found = jobs
    depth = 0
    while unread := sorted({job for after in found.values() for job in after if job not in graph}):
        depth += 1
        if depth > depth_max:
            raise SearchTooDeep
        found = await _read(store, unread)
        graph |= found
    unsorted = _without_sortable(graph)
    return {job: path for job in jobs if job in unsorted and (path := _path_back(unsorted, job))}


async def _read(store: QueueStore, jobs: list[Dependency]) -> Graph:
    graph: dict[Dependency, list[Dependency]] = {job: [] for job in jobs}
    for queue, group in groupby(jobs, lambda job: job.queue):
        with suppress(AccessDenied):  # A role need not read the dependencies of its dependencies.
            records = (await read_dependencies(store, group)).values()
            entries = [record.entry for record in records if record is not None and record.is_gated]
            async for gates in read_gates(store, QueueKeys(queue), entries):
                graph |= {Dependency(queue, entry[:JOB_ID_BYTES]): gate.awaited for entry, gate in gates.items()}
    return graph


def _without_sortable(graph: Graph) -> Graph:
    """Returns the jobs that are in a cycle, or wait for one."""
    left = dict(graph)
    sorter = TopologicalSorter(graph)
    with suppress(CycleError):  # It still yields all other jobs.
        sorter.prepare()
    while ready := sorter.get_ready():
        sorter.done(*ready)
        for job in ready:
            del left[job]
    return left


def _path_back(graph: Graph, job: Dependency) -> list[Dependency]:
    dependents: dict[Dependency, Dependency] = {}
    frontier = deque([job])
    while frontier and job not in dependents:
        current = frontier.popleft()
        new = [each for each in dict.fromkeys(graph[current]) if each in graph and each not in dependents]
        dependents |= dict.fromkeys(new, current)
        frontier += new
    if job not in dependents:
        return []
    path = [job, dependents[job]]
    while path[-1] != job:
        path.append(dependents[path[-1]])
    return path[::-1]
