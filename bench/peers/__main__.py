"""The command line. The package describes the comparison."""

from __future__ import annotations

import argparse
import asyncio
import logging
import sys
from pathlib import Path

import msgspec
import uvloop
from bench import pages
from bench.peers import report, summary
from bench.peers.cells import Plan
from bench.peers.loads import BATCH_KEYS, FULL, QUICK
from bench.peers.results import Results
from bench.peers.runner import Options, run
from bench.peers.systems import PEERS, chosen

from agi.core.dht.runtime.tasks import until_sigterm

QUICK_BUDGET_S = 6.5 * 60
"""The last turn's end, the bare loop and the report take the rest of 8 minutes."""
FULL_BUDGET_S = 6 * 3600.0
QUICK_TURN_S = 40.0
FULL_TURN_S = 900.0
QUICK_SKIPS = (
    *(peer.facts.name for peer in PEERS if peer.facts.name.endswith(("-always", "-fsync"))),
    "etcd-rust",
)
"""Peers that a quick run leaves out unless asked, because they are second variants."""
QUICK_ROUNDS = 3
QUICK_SECONDS = 0.4
QUICK_KEYS = BATCH_KEYS
FULL_ROUNDS = 5
FULL_SECONDS = 1.5
FULL_KEYS = 10_000


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m bench peers", description="Compares the cluster with similar systems."
    )
    names = [peer.facts.name for peer in PEERS]
    parser.add_argument("--quick", action="store_true", help="fewer cells, at most 8 minutes")
    parser.add_argument(
        "--peers",
        help=f"out of {', '.join(names)}. The beginning of a name selects all such names, and ours comes along",
    )
    parser.add_argument("--rounds", type=int, help=f"how many: {FULL_ROUNDS}, quick {QUICK_ROUNDS}")
    parser.add_argument("--seconds", type=float, help=f"for each cell: {FULL_SECONDS}, quick {QUICK_SECONDS}")
    parser.add_argument("--keys", type=int, help=f"how many, at least {BATCH_KEYS}: {FULL_KEYS}, quick {QUICK_KEYS}")
    parser.add_argument("--bare", type=Path, help="a program to compare with. bare.py describes its output")
    parser.add_argument("--json", type=Path, help="write the results to this file")
    pages.add_option(parser)
    parser.add_argument(
        "--from", type=Path, dest="source", metavar="FILE", help="report on these results without a run"
    )
    options = parser.parse_args()
    if options.docs is not None and (options.quick or options.peers):
        parser.error("--docs selects the peers and cells itself, so it excludes --quick and --peers")
    if options.source is not None:
        results = msgspec.json.decode(options.source.read_bytes(), type=Results)
    else:
        results = _run(parser, options)
    if options.json is not None:
        options.json.write_bytes(msgspec.json.format(msgspec.json.encode(results), indent=1) + b"\n")
    print(report.text(results), flush=True)
    if options.docs is not None:
        try:
            summary.write(results, options.docs)
        except ValueError as error:
            sys.exit(str(error))


def _run(parser: argparse.ArgumentParser, options: argparse.Namespace) -> Results:
    quick = options.quick
    rounds = options.rounds or (QUICK_ROUNDS if quick else FULL_ROUNDS)
    seconds = options.seconds or (QUICK_SECONDS if quick else FULL_SECONDS)
    keys = options.keys or (QUICK_KEYS if quick else FULL_KEYS)
    if rounds < 1 or seconds <= 0 or keys < BATCH_KEYS:
        parser.error(f"at least 1 round, more than 0 seconds, {BATCH_KEYS} keys")
    if options.bare is not None and not options.bare.is_file():
        parser.error(f"{options.bare} is not a file")
    peers = tuple(peer for peer in PEERS if not quick or peer.facts.name not in QUICK_SKIPS)
    if options.peers:
        try:
            peers = chosen(options.peers)
        except ValueError as error:
            parser.error(str(error))
    plan = Plan(QUICK if quick else FULL, keys, seconds)
    budget, turn = (QUICK_BUDGET_S, QUICK_TURN_S) if quick else (FULL_BUDGET_S, FULL_TURN_S)
    if options.docs is not None:
        peers = tuple(peer for peer in PEERS if peer.facts.name in summary.OURS | summary.PEERS)
        plan = Plan(summary.CELLS, keys, seconds)
    logging.disable(logging.CRITICAL)  # Clients log each error that they also raise.
    choice = Options(plan, rounds, budget, turn, options.bare, _command(options), _say)
    results = uvloop.run(until_sigterm(run(peers, choice)))
    if quick and not options.peers:
        results.skipped.update(dict.fromkeys(QUICK_SKIPS, "left out of a quick run"))
    return results


def _command(options: argparse.Namespace) -> str:
    """Returns the command as typed, without the paths of this machine."""
    parts = ["python -m bench peers", "--quick" if options.quick else ""]
    for name in ("peers", "rounds", "seconds"):
        value = getattr(options, name)
        parts.append(f"--{name} {value}" if value else "")
    parts.append("--bare ..." if options.bare else "")
    return " ".join(part for part in parts if part)


def _say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


if __name__ == "__main__":
    try:
        main()
    except asyncio.CancelledError:
        sys.exit("stopped")
