"""Combines the hosts' results into the verdict and the report. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import TypeVar

import msgspec

from agi.core.dht.protocol.latency import quantile_ms
from lab.chaos.auditor import PromiseKind, WriteOutcome

K = TypeVar("K")

NODES_MIN = 3


class HostResult(msgspec.Struct):
    """What one host has seen.

    Attributes:
        writes: the acknowledged puts, each to a key of its own.
        pause_s: the longest time without an acknowledged call, from the kill on. Likewise `longest_call_s`.
        killed: the node that this host has killed, if any.
        restarted: the nodes that have restarted, which only the first host lists.
    """

    machine: dict[str, str]
    nodes: int
    load_s: float
    calls: dict[WriteOutcome, int]
    errors: dict[str, int]
    latencies: dict[str, list[float]]
    writes: int
    writes_before_kill: int
    keys_checked: int
    pause_s: float
    longest_call_s: float
    killed: str
    restarted: list[str]
    violations: dict[PromiseKind, int]


def problems(results: Sequence[HostResult], hosts: int, exit_code: int) -> list[str]:
    """Returns the reasons why the run has failed."""
    found = [f"{count} {kind}" for kind, count in _total(each.violations for each in results).items()]
    if exit_code:
        found.append(f"the job exited with code {exit_code}")
    if len(results) < hosts:
        return [*found, f"{len(results)} of {hosts} hosts finished"]
    killed = results[-1].killed
    restarted = results[0].restarted
    if killed not in restarted:
        found.append("no node was killed and restarted")
    if {*restarted} - {killed}:
        found.append("a node restarted that was not killed")
    if not all(0 < each.writes_before_kill < each.writes for each in results):
        found.append("a host had no write acknowledged before the kill, or none after it")
    return found


def render(software: str, results: Sequence[HostResult], found: Sequence[str]) -> str:
    rows = {"agi-dht": software}
    if results:
        rows |= _machine_rows(results) | _load_rows(results)
    if found:
        rows["verdict"] = f"FAILED: {'; '.join(found)}"
    else:
        rows["verdict"] = "passed" if len(results) >= NODES_MIN else "passed, but on one host only"
    return "".join(f"{title:13}{text}\n" for title, text in rows.items())


def _machine_rows(results: Sequence[HostResult]) -> dict[str, str]:
    rows = {"hosts": f"{len(results)}, with {results[0].nodes} nodes"}
    for title in results[0].machine:
        rows[title] = "; ".join(sorted({each.machine[title] for each in results}))
    return rows


def _load_rows(results: Sequence[HostResult]) -> dict[str, str]:
    calls = _total(each.calls for each in results)
    errors = _total(each.errors for each in results)
    seconds = max(each.load_s for each in results)
    rows = {
        "calls": f"{calls.total()} made, {calls[WriteOutcome.FAILED]} failed, {calls[WriteOutcome.UNKNOWN]} unknown",
        "errors": ", ".join(f"{count} {name}" for name, count in errors.items()) or "none",
        "rate": f"{calls[WriteOutcome.OK] / seconds:.0f} calls/s for {seconds:.0f} s, from a paced load",
    }
    for operation, title in {"put": "put", "get": "get", "move": "transaction"}.items():
        taken = sorted(value for each in results for value in each.latencies.get(operation, []))
        if taken:
            rows[title] = f"p50 {quantile_ms(taken, 0.5):.1f} ms, p99 {quantile_ms(taken, 0.99):.1f} ms"
    pause_s = max(each.pause_s for each in results)
    call_s = max(each.longest_call_s for each in results)
    rows["after kill"] = f"longest pause of a host {pause_s:.2f} s, longest call {call_s:.2f} s"
    writes = sum(each.writes for each in results)
    rows["checked"] = f"{sum(each.keys_checked for each in results)} keys, for {writes} acknowledged writes"
    return rows


def _total(counts: Iterable[Mapping[K, int]]) -> Counter[K]:
    return sum(map(Counter, counts), Counter[K]())
