"""Runs the ranks of a batch job, and fails if any of them gets an error."""

from __future__ import annotations

import argparse
import sys
import time

from lab.ranks.program import STEPS


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m lab ranks", description=__doc__)
    parser.add_argument("ranks", type=int)
    parser.add_argument("--steps", nargs="+", choices=STEPS, default=list(STEPS))
    parser.add_argument("--real", action="store_true", help="use processes, and the cluster in AGI_DHT_CONNECT")
    simulation = parser.add_argument_group("simulation", argument_default=argparse.SUPPRESS)
    simulation.add_argument("--nodes", type=int)
    simulation.add_argument("--seed", type=int)
    simulation.add_argument("--slowdown", type=float, help="multiplies the nodes' CPU costs")
    simulation.add_argument("--timeout", type=float, dest="timeout_s", help="replaces the clients' default timeouts")
    simulation.add_argument("--lockstep", action="store_true", dest="in_lockstep", help="begin every step together")
    options = vars(parser.parse_args())
    ranks = options.pop("ranks")
    steps = options.pop("steps")
    if options.pop("real"):
        if options:
            parser.error("--real takes no options of the simulation")
        from lab.ranks.real import run_processes

        began = time.monotonic()
        errors, wrong = run_processes(ranks, steps)
        summary = f"{ranks} ranks in {time.monotonic() - began:.1f} s"
    else:
        from lab.ranks.simulated import Burst, simulate

        seed = options.pop("seed", 1)
        report = simulate(Burst(ranks, steps=steps, **options), seed)
        errors = report.errors
        wrong = report.wrong
        commonest = ", ".join(f"{kind} {count / ranks:.1f}" for kind, count in report.messages.most_common(8))
        summary = (
            f"{ranks} ranks in {report.seconds:.1f} s, each with {report.handshakes / ranks:.1f} handshakes "
            f"and {report.messages.total() / ranks:.1f} messages ({commonest})"
        )
    for line in (summary, *(f"{step}: {count} x {error}" for (step, error), count in errors.items()), *wrong):
        sys.stdout.write(f"{line}\n")
    return int(bool(errors or wrong))


if __name__ == "__main__":
    sys.exit(main())
