"""Summarizes what the size of a cluster costs each member. `python -m lab scale` measures much more."""

from __future__ import annotations

import argparse
import gc
from unittest import mock

from bench import pages
from bench.machine import provenance

from agi.core.dht.config import load_config
from lab.scale import members as scale_members
from lab.scale import ring as scale_ring
from lab.scale.members import measure_detection
from lab.scale.ring import Shape, measure_ring


# Large clusters get fewer repetitions than in `python -m lab scale`, to fit into `make figures`.
@mock.patch.multiple(scale_members, DEATHS_MIN=3, DEATHS_MEMBERS=1000, LEAVES=1, PEACE_S=10.0)
@mock.patch.multiple(scale_ring, JOINS_MIN=1)
def measure(members: int) -> dict[str, str]:
    gc.collect()
    gc.disable()  # The simulation makes little garbage, and collecting would double its run time.
    detection = measure_detection(members, load_config(None, {}, {"health.preset": "lan"}).pace(), seed=1)
    gc.enable()
    ring = measure_ring(members, Shape())
    return {
        "a member detects a failure, p50 / p99, s": f"{detection.p50_s:.1f} / {detection.p99_s:.1f}",
        "a member learns of a restart, p99, s": f"{detection.news_p99_s:.1f}",
        "gossip per member in steady state, bytes per second": f"{detection.bytes:.0f}",
        "pause of each node when a join starts, ms": pages.rounded(ring.adopt_s * 1000),
        "size of the topology, KiB": f"{ring.topology_bytes / 1024:.1f}",
        "data on the fullest node, relative to the mean": f"{ring.held_max:.2f}",
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--sizes", default="10,100,1000", help="numbers of members")
    pages.add_option(parser)
    options = parser.parse_args()
    sizes = [int(size) for size in options.sizes.split(",")]
    columns = [measure(size) for size in sizes]
    rows = [[name, *(column[name] for column in columns)] for name in columns[0]]
    text = pages.table(["members", *(f"{size:,}" for size in sizes)], rows)
    print(text, provenance(), sep="\n")
    if options.docs:
        pages.write(options.docs, "members", text)


if __name__ == "__main__":
    main()
