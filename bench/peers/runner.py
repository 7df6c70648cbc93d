"""Runs the rounds. Each round starts, measures and stops every peer, beginning with a different one each time."""

from __future__ import annotations

import asyncio
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from importlib import metadata
from pathlib import Path

from bench.machine import busy_share, provenance, server_version
from bench.peers import bare
from bench.peers.base import Facts, Peer, PeerFailed, missing
from bench.peers.cells import Plan
from bench.peers.loads import fill, measure, refusal
from bench.peers.results import Named, Results

START_TIMEOUT_S = 120.0
"""Limits the start of the servers and the client, until they are fully ready."""
WARM_S = 0.3
WARM_SEED = -1
TURN_SPREAD = 1.3
"""A turn may take this many times the longest earlier turn of its peer."""
CELL_FAILURES_MAX = 2
"""A turn ends when more of its cells than this fail."""
ERROR_CHARACTERS_MAX = 300
TURN_MIN_S = 20.0
"""The first turn of a peer does not begin with less time left than this."""


@dataclass(frozen=True, slots=True)
class Options:
    """The options of a run."""

    plan: Plan
    rounds: int
    budget_s: float
    """Limits the whole run. A turn does not begin if an earlier one took longer than the time left, and none runs
    beyond the limit."""
    turn_max_s: float
    bare: Path | None = None
    command: str = "python -m bench peers"
    say: Callable[[str], None] = lambda _: None


async def run(peers: Sequence[Peer], options: Options) -> Results:
    """Runs all rounds, or as many as the budget allows. A peer that cannot run is skipped, and the results have the
    reason."""
    plan = options.plan
    began = time.monotonic()
    results = Results(
        provenance=await asyncio.to_thread(provenance),
        load_per_core=round(await busy_share(), 2),
        command=options.command,
        rounds=0,
        seconds=plan.seconds,
        keys=plan.keys,
        cells=[cell.name for cell in plan.cells],
    )
    ready = []
    for peer in peers:
        if why := missing(peer.facts):
            results.skipped[peer.facts.name] = why
            options.say(f"{peer.facts.name}: skipped, {why}")
        else:
            ready.append(peer)
    longest: dict[str, float] = {}
    for number in range(options.rounds):
        shift = number * max(1, len(ready) // max(1, options.rounds)) % max(1, len(ready))
        for peer in ready[shift:] + ready[:shift]:
            name = peer.facts.name
            start = time.monotonic()
            left = options.budget_s - (start - began)
            if left < longest.get(name, TURN_MIN_S) * TURN_SPREAD:
                if not number:
                    results.skipped[name] = "no time left"
                continue
            try:
                async with asyncio.timeout(min(left, options.turn_max_s)):
                    await _turn(peer, plan, number, results)
            except TimeoutError:
                _note(results, name, PeerFailed(f"round {number + 1}: its turn did not end in time"))
            # A client may raise anything, which must not stop the other peers.
            except Exception as error:  # noqa: BLE001
                _note(results, name, error)
            longest[name] = max(longest.get(name, 0.0), time.monotonic() - start)
            options.say(f"round {number + 1} of {options.rounds}: {name}, {time.monotonic() - start:.1f} s")
        if options.bare is not None and (not number or time.monotonic() - began < options.budget_s):
            for store in bare.STORES:
                options.say(f"round {number + 1} of {options.rounds}: the bare loop, {store}")
                figures = await asyncio.to_thread(bare.measure, options.bare, store, plan.seconds)
                for section, ops in figures.items():
                    results.bare.setdefault(store, {}).setdefault(section, []).append(ops)
        results.rounds = number + 1
        if time.monotonic() - began + min(longest.values(), default=0.0) > options.budget_s:
            break
    for name in [name for name, peer in results.peers.items() if not peer.cells]:
        del results.peers[name]
        results.skipped[name] = results.failed.pop(name, ["nothing was measured"])[0]
    results.took_s = round(time.monotonic() - began, 1)
    return results


async def _turn(peer: Peer, plan: Plan, number: int, results: Results) -> None:
    """Starts, fills, warms up, measures every cell and stops. Raises PeerFailed, or the client's errors."""
    facts = peer.facts
    named = results.peers.setdefault(facts.name, _named(facts))
    with tempfile.TemporaryDirectory(prefix="peers-", ignore_cleanup_errors=True) as name:
        async with AsyncExitStack() as stack:
            try:
                async with asyncio.timeout(START_TIMEOUT_S):
                    running = await stack.enter_async_context(peer.running(Path(name)))
            except TimeoutError:
                raise PeerFailed(f"it did not start within {START_TIMEOUT_S:g} s") from None
            if running.calls.put is not None:
                await fill(running.calls, facts, plan)
            refusals = {cell: refusal(facts, running.calls, cell) for cell in plan.cells}
            named.lacks.update({cell.name: why for cell, why in refusals.items() if why})
            cells = [cell for cell, why in refusals.items() if not why]
            # This opens the connections of a pool before the first cell with this many callers.
            warm = replace(cells[0], callers=max(cell.callers for cell in cells))
            await measure(running.calls, running.pids, replace(plan, seconds=WARM_S), warm, WARM_SEED)
            failures = 0
            for cell in cells:
                try:
                    sample = await measure(running.calls, running.pids, plan, cell, number)
                except TimeoutError:  # The turn timed out.
                    raise
                except Exception as error:  # The preparation raises any error of the client.
                    failures += 1
                    if failures > CELL_FAILURES_MAX:
                        raise
                    _note(results, facts.name, error)
                else:
                    named.cells.setdefault(cell.name, []).append(sample)


def _named(facts: Facts) -> Named:
    versions = [f"{name} {metadata.version(name)}" for name in facts.distributions]
    versions += filter(None, map(server_version, facts.packages))
    return Named(
        facts.title,
        facts.guarantee,
        facts.durability,
        facts.against,
        facts.note,
        versions,
        replicated=facts.replicated,
    )


def _note(results: Results, name: str, error: Exception) -> None:
    while isinstance(error, ExceptionGroup):  # Several callers failed in the same way.
        error = error.exceptions[0]
    text = " ".join(f"{type(error).__name__}: {error}".split())[:ERROR_CHARACTERS_MAX]
    results.failed.setdefault(name, []).append(text)
