"""An Elle-style checker for strict serializability of list-append transactions.

Each element is appended only once in a history, so a list shows the order of its writers, and a read shows which of
them preceded it. Together with real time, this gives a dependency graph. The history is strictly serializable if the
graph has no cycle (Adya, 1999; Kingsbury and Alvaro, 2020).

    before             after              because
    writer of x        writer of y        y follows x in a list
    writer of x        reader of [.., x]  it saw x
    reader of [.., x]  writer of y        it did not see y, which follows x
    a                  b                  a returned before b was called
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import pairwise

from agi.core.dht.testing.checks import NEVER, Finding, Outcome


@dataclass(slots=True)
class Txn:
    """A transaction, or a call on one key.

    Attributes:
        reads: the list that it saw of each key, before its own appends.
        appends: the element that it appended to each key.
    """

    number: int
    client: str
    what: str
    invoked: float
    returned: float = NEVER
    outcome: Outcome = Outcome.PENDING
    reads: dict[str, tuple[int, ...]] = field(default_factory=dict)
    appends: dict[str, int] = field(default_factory=dict)

    def __str__(self) -> str:
        reads = " ".join(f"{key}={list(seen)}" for key, seen in self.reads.items())
        appends = " ".join(f"{key}+{element}" for key, element in self.appends.items())
        times = f"[{self.invoked:.4f}, {self.returned:.4f}]"
        return f"#{self.number} {self.client} {self.what} {self.outcome} {times} {reads} {appends}"


def check(txns: list[Txn], final: dict[str, tuple[int, ...]]) -> Iterator[Finding]:
    """Yields the violations of strict serializability. `final` has every list as read at rest."""
    writers = {(key, element): txn for txn in txns for key, element in txn.appends.items()}
    broken = False
    for key, elements in final.items():
        if len(set(elements)) < len(elements):
            yield Finding("twice", f"{key} has an element twice: {elements}")
            broken = True
        for element in elements:
            txn = writers.get((key, element))
            if txn is None or txn.outcome is Outcome.FAILED:
                yield Finding("aborted", f"{key} has {element}, of {txn}")
                broken = True
    for txn in txns:
        present = [key for key, element in txn.appends.items() if element in final.get(key, ())]
        if txn.outcome is Outcome.OK and len(present) < len(txn.appends):
            yield Finding("lost", f"only {present} have what was written by {txn}")
            broken = True
        elif present and len(present) < len(txn.appends):
            yield Finding("torn", f"only {present} have what was written by {txn}")
            broken = True
        if txn.outcome is Outcome.OK:
            for key, seen in txn.reads.items():
                if seen != final.get(key, ())[: len(seen)]:
                    yield Finding("phantom", f"{key} was never {seen}, but {final.get(key)}: {txn}")
                    broken = True
    if not broken:
        yield from _cycles(txns, final, writers)


def _cycles(
    txns: list[Txn], final: dict[str, tuple[int, ...]], writers: dict[tuple[str, int], Txn]
) -> Iterator[Finding]:
    took = [
        txn
        for txn in txns
        if txn.outcome is Outcome.OK or any(element in final.get(key, ()) for key, element in txn.appends.items())
    ]
    after: defaultdict[int, dict[int, str]] = defaultdict(dict)

    def edge(first: Txn, second: Txn, why: str) -> None:
        if first is not second:
            after[first.number].setdefault(second.number, why)

    for key, elements in final.items():
        for x, y in pairwise(elements):
            edge(writers[key, x], writers[key, y], f"{key}: {y} follows {x}")
    for txn in took:
        if txn.outcome is not Outcome.OK:
            continue
        for key, seen in txn.reads.items():
            elements = final.get(key, ())
            if seen:
                edge(writers[key, seen[-1]], txn, f"{key}: saw {seen[-1]}")
            if len(seen) < len(elements):
                edge(txn, writers[key, elements[len(seen)]], f"{key}: did not see {elements[len(seen)]}")
    # Chain the return times as extra nodes, which encodes the real-time order with few edges.
    ends = sorted({txn.returned for txn in took if txn.returned < NEVER})
    moment = {at: -1 - index for index, at in enumerate(ends)}
    for at, later in pairwise(ends):
        after[moment[at]][moment[later]] = "time"
    for txn in took:
        if txn.returned < NEVER:
            after[txn.number][moment[txn.returned]] = "returned"
        index = bisect_left(ends, txn.invoked) - 1
        if index >= 0:
            after[moment[ends[index]]][txn.number] = "called later"
    named = {txn.number: txn for txn in took}
    for component in _components(after):
        if len(component) > 1:
            path = _cycle(after, component)
            text = "; ".join(
                f"{named.get(a, '...')} -({after[a][b]})->" for a, b in zip(path, [*path[1:], path[0]], strict=True)
            )
            yield Finding("serializable", f"a cycle: {text}")
            return


def _components(after: dict[int, dict[int, str]]) -> Iterator[list[int]]:
    """Tarjan's algorithm, without recursion."""
    index: dict[int, int] = {}
    low: dict[int, int] = {}
    stack: list[int] = []
    on_stack: set[int] = set()
    for root in list(after):
        if root in index:
            continue
        work: list[tuple[int, Iterator[int]]] = [(root, iter(after[root]))]
        index[root] = low[root] = len(index)
        stack.append(root)
        on_stack.add(root)
        while work:
            node, targets = work[-1]
            for target in targets:
                if target not in index:
                    index[target] = low[target] = len(index)
                    stack.append(target)
                    on_stack.add(target)
                    work.append((target, iter(after.get(target, ()))))
                    break
                if target in on_stack:
                    low[node] = min(low[node], index[target])
            else:
                work.pop()
                if work:
                    low[work[-1][0]] = min(low[work[-1][0]], low[node])
                if low[node] == index[node]:
                    component = []
                    while True:
                        member = stack.pop()
                        on_stack.discard(member)
                        component.append(member)
                        if member == node:
                            break
                    yield component


def _cycle(after: dict[int, dict[int, str]], component: Iterable[int]) -> list[int]:
    """Returns a short cycle within a component."""
    members = set(component)
    best: list[int] = []
    for start in sorted(members, reverse=True)[:20]:
        before: dict[int, int] = {}
        queue = [start]
        for node in queue:
            for target in after.get(node, ()):
                if target == start:
                    path = [node]
                    while path[-1] != start:
                        path.append(before[path[-1]])
                    if not best or len(path) < len(best):
                        best = path[::-1]
                    queue.clear()
                    break
                if target in members and target not in before:
                    before[target] = node
                    queue.append(target)
    return best
