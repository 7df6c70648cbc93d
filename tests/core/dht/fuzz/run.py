"""Feeds every parser with mutated samples, and a node with absurd messages, for a while: `make fuzz`.

A seed stands for CASES inputs of each. A failure is printed with its seed and the input. `--seed` replays it.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import random
import sys
import time
import traceback
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))  # The helpers of the tests are there.

import structlog
from listener import Found, fuzz_answers, fuzz_node
from mutations import mutated
from parsers import PARSERS

CASES = 200
CASE_S_MAX = 1.0
"""Far longer than any of these inputs takes."""


NODES = {"requests": fuzz_node, "answers": fuzz_answers}


def fuzz(name: str, seed: int, cases: int = CASES) -> None:
    """Feeds one parser. Raises Found, with the input."""
    parser = PARSERS[name]
    rng = random.Random(f"{name}:{seed}")
    for _ in range(cases):
        data = mutated(rng, parser.samples)
        started = time.process_time()
        try:
            parser.read(data)
        except parser.errors:
            pass
        except Exception as error:
            raise Found(f"{name}, seed {seed}: {type(error).__name__} for {data!r}") from error
        took = time.process_time() - started
        if took > CASE_S_MAX:
            raise Found(f"{name}, seed {seed}: {took:.1f} s for {data!r}")


def main() -> int:
    options = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    options.add_argument("--seconds", type=float, default=60.0)
    options.add_argument("--seed", type=int, help="only this one")
    options.add_argument("--only", help="the name of one parser, requests or answers")
    given = options.parse_args()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    names = [given.only] if given.only else [*PARSERS, *NODES]
    failed: dict[str, int] = {}
    seed = random.SystemRandom().randrange(1 << 40) if given.seed is None else given.seed
    until = time.monotonic() + given.seconds
    rounds = 0
    while not rounds or (given.seed is None and time.monotonic() < until):
        for name in names:
            try:
                if name in NODES:
                    asyncio.run(NODES[name](seed + rounds, CASES))
                else:
                    fuzz(name, seed + rounds)
            except Found as found:
                if name not in failed:
                    traceback.print_exception(found)
                failed[name] = failed.get(name, 0) + 1
        rounds += 1
    print(f"{rounds * len(names) * CASES} inputs from seed {seed} on; failed: {failed or 'none'}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
