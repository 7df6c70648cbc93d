"""Barriers against the model of lab/barriers.py, and their errors."""

from __future__ import annotations

import asyncio
from functools import partial
from unittest import mock

import pytest

from agi.core.dht.client.ranks import barrier, tree
from agi.core.dht.client.ranks.barrier import Barrier
from agi.core.dht.errors import DHTError, InvalidRequest, TimedOut
from agi.core.dht.testing import quiet_logs, run_simulation
from agi.core.dht.testing.simulation import free_clients
from agi.core.dht.watch import feeds, subscriptions
from lab import barriers
from lab.healthy import healthy_cluster, in_new_process


def simulate(main, seed=1, fan_out=2):
    with quiet_logs(), mock.patch.object(tree, "FAN_OUT", fan_out):
        return run_simulation(main, seed=seed).value


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(each, marks=pytest.mark.heavy) for each in range(2, 10))])
def test_a_requeued_job_gathers_only_its_own_values(seed):
    assert simulate(barriers.requeued_jobs, seed, fan_out=(2, 32)[seed % 2]) is None


async def _step_with_a_new_token(self, *arguments, step=Barrier._step):
    self._token = b""
    return await step(self, *arguments)


MUTANTS = {
    "A1": (barrier, "_answers", lambda arrival, _: bool(arrival.token)),
    "A2": (Barrier, "_challenge_anew", lambda self: self._publish(tree.Release())),
    "A3": (Barrier, "_step", _step_with_a_new_token),
}


@pytest.mark.heavy
@pytest.mark.parametrize("rule", MUTANTS)
def test_the_model_needs_each_rule(rule):
    """A1, A2, A3."""
    with mock.patch.object(*MUTANTS[rule]), pytest.raises((AssertionError, InvalidRequest), match=r"rank \d"):
        [simulate(barriers.requeued_jobs, seed) for seed in range(10)]
    free_clients()


def outcomes(*programs):
    async def caught(program, client):
        try:
            return await program(client)
        except DHTError as error:
            return error

    async def main(sim):
        cluster = await healthy_cluster(sim, 1)
        return await asyncio.gather(
            *(in_new_process(cluster, f"p{n}", partial(caught, p)) for n, p in enumerate(programs))
        )

    return simulate(main)


async def meet(rank, size, client, timeout=5, after_s=0):
    await asyncio.sleep(after_s)
    await client.barrier("b", rank=rank, size=size, timeout=timeout)


@pytest.mark.parametrize(("is_repeated", "keep_s"), [(False, 900), (True, 900), (True, 3)])
@pytest.mark.parametrize("missing", [[0], [6], [1, 4, 5], [0, 2, 3]])
def test_a_timeout_names_the_missing_ranks(missing, is_repeated, keep_s, monkeypatch):
    async def program(rank, client):
        if is_repeated:
            await meet(rank, 7, client)
        if rank not in missing:
            await meet(rank, 7, client, after_s=rank / 4)

    monkeypatch.setattr(barrier, "KEEP_S", keep_s)
    monkeypatch.setattr(barrier, "RENEW_S", keep_s / 4)
    errors = [*filter(None, outcomes(*(partial(program, rank) for rank in range(7))))]
    assert [type(each) for each in errors] == [TimedOut] * (7 - len(missing))
    assert {each.message.rpartition("ranks: ")[2] for each in errors} == {tree.as_ranges(missing)}


@pytest.mark.parametrize("sizes", [(2, 3), (3, 2), (5, 5, 5, 5, 6)])
def test_ranks_that_disagree_about_the_size_get_an_error(sizes):
    for error in outcomes(*(partial(meet, rank, size) for rank, size in enumerate(sizes))):
        assert isinstance(error, InvalidRequest)
        assert all(f"size {size}" in error.message for size in sizes)


def test_two_processes_with_one_rank_are_reported():
    assert "also rank 0" in str(outcomes(*[partial(meet, 0, 2, timeout=20)] * 2))


@pytest.mark.parametrize("late", [0, 1, 3])
def test_a_wait_outlasts_the_ttl(late):
    """A4."""
    with mock.patch.multiple(barrier, KEEP_S=4, RENEW_S=2):
        assert outcomes(*(partial(meet, n, 4, timeout=15, after_s=13 * (n == late)) for n in range(4))) == [None] * 4


def test_wait_for_returns_a_value_once_it_exists():
    async def write(client):
        await asyncio.sleep(5)
        await client.put("plan", b"")
        return await client.wait_for("plan")

    *values, error = outcomes(write, lambda c: c.wait_for("plan"), lambda c: c.wait_for("plan", timeout=4))
    assert values == [b"", b""]
    assert isinstance(error, TimedOut)


@pytest.mark.heavy
def test_the_cost_per_rank_does_not_grow():
    small, large = (simulate(partial(barriers.cost, size=size, nodes=12), fan_out=8) for size in (32, 256))
    assert 0 < large.first_messages < 2 * small.first_messages
    assert large.linked_share < 0.9
    assert large.repeated_messages < min(large.first_messages, 2 * small.repeated_messages)


def test_a_group_that_may_span_jobs_is_told_while_it_waits_for_the_first_time(monkeypatch):
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    warn = mock.Mock()
    monkeypatch.setattr(barrier._log, "warning", warn)

    async def early(client):
        for name in "first", "second":
            await client.barrier(name, rank=0, size=2)
            assert warn.call_count == 1
        await client.barrier("larger", rank=0, size=3, timeout=5)

    async def late(client):
        for name in "first", "second":
            await asyncio.sleep(2 * barrier.ADVISE_S)
            await client.barrier(name, rank=1, size=2)

    error, _ = outcomes(early, late)
    assert "set AGI_DHT_JOB" in warn.call_args.args[-1]
    assert isinstance(error, TimedOut)
    assert "set AGI_DHT_JOB" in str(error)


@pytest.mark.parametrize("level", ["ONE", "QUORUM", "ALL", "LINEARIZABLE"])
def test_the_loss_of_a_node_fails_no_rank_at_any_default_level(level):
    async def main(sim):
        cluster = await healthy_cluster(sim, 3)
        sim.hosts["n3"].kill()
        start = partial(in_new_process, cluster, read_consistency=level, write_consistency=level)
        await asyncio.gather(*(start(f"p{n}", partial(meet, n, 2, after_s=3 * n)) for n in range(2)))

    simulate(main)


@pytest.mark.parametrize("limit", [(feeds, "FEEDS_MAX"), (subscriptions, "WATCHES_MAX")], ids=["node", "client"])
def test_ranks_poll_if_their_watches_are_refused(limit, monkeypatch):
    monkeypatch.setattr(*limit, 0)

    async def program(rank, client):
        for _ in range(2):
            await meet(rank, 3, client, timeout=20)
        if not rank:
            await asyncio.sleep(1)
            await client.put("plan", b"1")
        return await client.wait_for("plan", timeout=20)

    assert outcomes(*(partial(program, rank) for rank in range(3))) == [b"1"] * 3


@pytest.mark.parametrize("late", range(3))
def test_all_gather_never_returns_another_value_than_it_was_given(late):
    async def program(rank, client):
        gather = partial(client.all_gather, "g", rank=rank, size=3, timeout=5)
        await gather(b"first")
        if rank != late:
            with pytest.raises(TimedOut):
                await gather(b"old")
        await asyncio.sleep((10 if rank == late else 5) + rank / 10)
        return await gather(b"new")

    for rank, found in enumerate(outcomes(*(partial(program, rank) for rank in range(3)))):
        assert "pass the same value" in found.message if isinstance(found, InvalidRequest) else found[rank] == b"new"


def test_a_call_may_follow_an_interrupted_one_at_once():
    async def interrupted(client):
        first = asyncio.create_task(meet(0, 2, client))
        await asyncio.sleep(0.5)
        first.cancel()
        await client.barrier("b", rank=0, size=2, timeout=5)

    assert outcomes(interrupted, partial(meet, 1, 2, after_s=1)) == [None, None]


def test_a_smaller_group_keeps_the_release_of_a_stalled_rank():
    async def main(sim):
        async def program(rank, client):
            await meet(rank, 3, client)
            await asyncio.sleep(rank < 2)
            if rank == 0:
                sim.hosts["p2"].pause()
                sim.loop.at(sim.now + 0.5, sim.hosts["p2"].resume)
            await meet(rank, 3, client)
            for _ in range(3 * (rank < 2)):
                await meet(rank, 2, client)

        cluster = await healthy_cluster(sim, 3)
        return await asyncio.gather(*(in_new_process(cluster, f"p{n}", partial(program, n)) for n in range(3)))

    assert simulate(main) == [None] * 3


def test_a_variable_overrides_the_job_that_a_timeout_shows(monkeypatch):
    monkeypatch.setenv("AGI_DHT_JOB", "both halves")
    assert "in job 'both halves'" in outcomes(partial(meet, 0, 2))[0].message


@pytest.mark.heavy
def test_all_gather_carries_a_list_that_needs_chunks():
    values = [bytes([rank]) * 3_000_000 for rank in range(4)]

    async def program(rank, client):
        return [await client.all_gather("g", values[rank], rank=rank, size=4) == values for _ in range(2)]

    assert outcomes(*(partial(program, rank) for rank in range(4))) == [[True, True]] * 4
