"""The comparison with a release tells a real difference from that between equal copies."""

import sys

import pytest
from bench.bytecodes import bytecodes_per_call
from bench.regressions import compare

from lab.releases import ROOT


def test_the_spread_is_that_of_equal_copies_however_the_machine_drifts():
    calls = []

    def costing(us):
        def measure(name):
            calls.append(name)
            return us * (1 + (len(calls) - 1) // 4)

        return measure

    found = compare("put", [costing(100), costing(120)], [costing(165), costing(165)], rounds=3)
    assert (found.ratio, found.spread) == pytest.approx((1.5, 0.2))


@pytest.mark.heavy
@pytest.mark.real_time
@pytest.mark.skipif(sys.platform != "linux", reason="needs real-time signals")
def test_bytecodes_are_counted_in_the_client_and_the_nodes():
    counts = bytecodes_per_call(ROOT)
    assert len(counts) == 4
    assert min(counts.values()) > 100
    assert counts["put, nodes"] > counts["get, nodes"]
