"""Runs the aging test, and exits with 1 if it has any finding."""

from __future__ import annotations

import argparse
import asyncio
import dataclasses
import sys
from collections.abc import Sequence

from lab.aging import real, simulated, steady
from lab.aging.features import FEATURES
from lab.aging.loads import LOADS


def say(line: str) -> None:
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m lab aging", description=__doc__)
    profiles = parser.add_subparsers(dest="profile", required=True)
    for name, default in simulated.PROFILES.items():
        command = profiles.add_parser(
            name, help="a node with short lives" if default.short_lives else "simulated nodes"
        )
        command.add_argument("--nodes", type=int, default=default.nodes)
        command.add_argument("--hours", type=float, default=default.hours, help="in virtual time")
        command.add_argument("--features", nargs="+", choices=list(FEATURES), default=list(FEATURES))
        command.add_argument("--seed", type=int, default=1)
    command = profiles.add_parser("steady", help="simulated nodes with many callers")
    command.add_argument("--nodes", type=int, default=3)
    command.add_argument("--iterations", type=int, default=steady.ITERATIONS, help="of each caller, in each window")
    command.add_argument("--loads", nargs="+", choices=list(LOADS), default=list(LOADS))
    command.add_argument("--seed", type=int, default=1)
    command = profiles.add_parser("real", help="real nodes under saturating load")
    command.add_argument("--nodes", type=int, default=3)
    command.add_argument("--minutes", type=float, default=40)
    command.add_argument("--load", choices=list(real.LOADS), default="counters")
    command.add_argument("--set", action="append", default=[], metavar="SETTING=VALUE")
    given = parser.parse_args(arguments)
    if given.nodes < 1:
        parser.error(f"--nodes must be at least 1; got {given.nodes}")
    if given.profile == "real":
        if given.minutes <= 0:
            parser.error(f"--minutes must be positive; got {given.minutes:g}")
        settings = dict(each.partition("=")[::2] for each in given.set)
        findings = asyncio.run(real.age(given.nodes, 60 * given.minutes, given.load, settings, say))
    elif given.profile == "steady":
        if given.iterations < 1:
            parser.error(f"--iterations must be at least 1; got {given.iterations}")
        findings = []
        for name in given.loads:
            costs = steady.records_by_window(name, given.nodes, given.iterations, given.seed)
            say(f"{name}: " + " -> ".join(f"{cost:,.0f}" for cost in costs) + " records per iteration")
            if steady.gets_dearer(costs):
                findings.append(f"steady: {name} reads more and more records")
    else:
        default = simulated.PROFILES[given.profile]
        if given.hours < default.hours:
            parser.error(f"--hours must be at least {default.hours:g}, for garbage to level off; got {given.hours:g}")
        profile = dataclasses.replace(default, nodes=given.nodes, hours=given.hours)
        say(f"{given.profile}: {profile.generations} generations in {profile.hours:g} hours")
        findings = simulated.age(profile, given.features, given.seed)
    say("\n".join([*findings, f"{len(findings)} findings"]))
    return 1 if findings else 0


if __name__ == "__main__":
    sys.exit(main())
