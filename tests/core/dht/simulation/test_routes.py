"""A write means the same on every route (lab/workloads/routes.py), and the checks see when it does not."""

import asyncio
from functools import partial
from unittest.mock import patch

import pytest

from agi.core.dht.client.async_client import DHTClient
from agi.core.dht.client.batching.batch import Batch
from agi.core.dht.client.cluster.clock_estimate import ClockEstimate
from agi.core.dht.client.sync.direct_calls import DirectCalls
from agi.core.dht.coordinator.unanimous import UnanimousWrites
from agi.core.dht.errors import OutcomeUnknown
from agi.core.dht.protocol.registers import operations
from agi.core.dht.protocol.replication.resends import RecentWrites
from agi.core.dht.testing import quiet_logs, run_simulation
from lab.healthy import healthy_cluster, in_new_process
from lab.workloads.routes import run_routes


@pytest.mark.parametrize("seed", [pytest.param(0, marks=pytest.mark.smoke), *range(1, 6)])
def test_every_route_keeps_the_meaning_of_a_write(seed):
    report = run_routes(seed)
    assert not report.findings, f"python -m lab sim --seed {seed} --routes"
    assert report.counts["puts by threads"] > report.counts["hand-overs"] > 0 < report.counts["calls given up"]


def hand_over_without_ttl(calls, put, callers, real=DirectCalls._hand_over):
    put.options = put.options.replace(ttl_ms=0)
    real(calls, put, callers)


def put_that_may_delete(client, key, value, *args, real=DHTClient.put, **options):
    if value is None and options["fence"]:
        return client.delete(key, fence=options["fence"])
    return real(client, key, value, *args, **options)


MUTANTS = {
    "lost ttl": ("expiry", DirectCalls, "_hand_over", hand_over_without_ttl),
    "resent after cancellation": ("ended", Batch, "still_wanted", lambda batch: batch),
    "none deletes": ("result", DHTClient, "put", put_that_may_delete),
    "all is a majority": (
        "replicas",
        UnanimousWrites,
        "hold",
        lambda self, _, *answer: self._pending_ops.answer(*answer),
    ),
    "resent delete": ("result", RecentWrites, "existed", lambda self, live, *_: live),
    "fence of a failed condition": ("result", operations, "_with_fence", lambda state, *_: state),
}


@pytest.mark.mutation
@pytest.mark.parametrize("name", MUTANTS)
def test_the_checks_catch(name):
    check, *change = MUTANTS[name]
    with patch.object(*change):
        assert any(found.check == check for seed in range(40) for found in run_routes(seed).findings)


def test_a_reply_that_lay_unread_does_not_set_a_clock_back():
    clock = ClockEstimate()
    clock.observe(1000.0, 2.0, now=2.0)
    assert clock.bounds(3.0) == pytest.approx((1001, 1003), abs=0.01)
    clock.observe(1004.0, 0.001, now=4.0)
    clock.observe(1005.0, 2.0, now=7.0)
    assert clock.bounds(8.0) == pytest.approx((1008, 1008), abs=0.01)
    clock.observe(500.0, 0.001, now=9.0)
    assert clock.bounds(9.0) == pytest.approx((500, 500), abs=0.01), "it was really set back"


def simulate(program):
    async def main(sim):
        cluster = await healthy_cluster(sim, 3)
        return await in_new_process(cluster, "client", partial(program, cluster))

    with quiet_logs():
        return run_simulation(main, seed=1).value


@pytest.mark.parametrize("is_read", [False, True])
def test_a_resumed_coordinator_does_not_run_an_expired_write(is_read):
    """The node stops before it reads the request, or after it has sent its Prepare."""

    async def program(cluster, client):
        host = cluster.sim.hosts["n1"]
        put = asyncio.ensure_future(client.put("k", b"old", keep_ttl=True, timeout=0.5))
        while is_read and not cluster.running["n1"].coordinator.pending:  # noqa: ASYNC110  # virtual time
            await asyncio.sleep(1e-5)
        host.pause()
        with pytest.raises(OutcomeUnknown):
            await put
        await asyncio.sleep(1)
        host.resume()
        await asyncio.sleep(1)
        return await client.get("k")

    assert simulate(program) is None


@pytest.mark.parametrize(("lost", "value"), [(("client", "n1"), b"-b"), (("n1", "client"), b"-ab")])
def test_a_combined_update_is_retried_without_the_callers_that_gave_up(lost, value):
    async def program(cluster, client):
        await client.update("k", lambda _: b"-")
        cluster.network.block([lost])
        first, second = (
            asyncio.ensure_future(client.update("k", lambda old, end=end: old + end)) for end in (b"a", b"b")
        )
        await asyncio.sleep(0.05)
        first.cancel()
        return await second, await client.get("k")

    assert simulate(program) == (value, value)
