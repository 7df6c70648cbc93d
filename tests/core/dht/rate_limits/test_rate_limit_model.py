"""The bound of a rate limit: in the pure core, and across processes under the simulator's faults."""

from __future__ import annotations

import asyncio
import contextlib
import math
import random
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import pytest

from agi.core.dht import DHTError, InvalidRequest
from agi.core.dht.protocol.registers import rate_limits
from agi.core.dht.protocol.registers.rate_limits import AMOUNT_MAX, RATE_MIN, WAIT_US_MAX, Correct, Pause, Reserve
from agi.core.dht.testing import Scenario, SimCluster, quiet_logs, run_simulation
from agi.core.dht.testing.scenario import Profile

RATE = 40.0
BURST = 10.0
RUN_S = 12.0


class Grant(NamedTuple):
    """A reservation that became due between two times. A returned amount is a negative one."""

    earliest: float
    latest: float
    amount: float


def excess(grants, per_second, burst):
    """Returns by how much the fullest interval exceeds the bound."""
    worst = -math.inf
    by_end = sorted(grants, key=lambda grant: grant.latest)
    for start in {grant.earliest for grant in grants}:
        total = 0.0
        for grant in by_end:
            if grant.earliest >= start:
                total += grant.amount
                worst = max(worst, total - burst - per_second * (grant.latest - start))
    return worst


class Register:
    """A limit's key, which expires."""

    def __init__(self):
        self.now_ms = 1_700_000_000_000
        self.value = None
        self.expires_ms = 0

    def send(self, command):
        value = self.value if self.now_ms < self.expires_ms else None
        self.value, self.expires_ms, result = rate_limits.apply_encoded(value, rate_limits.encode(command), self.now_ms)
        return result


@pytest.mark.parametrize("seed", range(12))
def test_the_core_keeps_the_bound_the_order_and_its_pauses(seed):
    """U2, U4. Two rates are in use, as in a rolling deploy, and each returned amount raises the bound."""
    rng = random.Random(seed)
    register = Register()
    rates = rng.choice(((RATE,), (RATE, RATE / 3)))
    grants = []
    returned = paused_until_us = last_due_us = 0
    for _ in range(200):
        register.now_ms += rng.choice((0, 0, 3, 100, 700))
        now_us = 1000 * register.now_ms
        rate = rng.choice(rates)
        if rng.random() < 0.03:
            register.send(Pause(rate, 2_000_000))
            paused_until_us = now_us + 2_000_000
        elif seed % 2 and rng.random() < 0.2:
            register.send(Correct(rate, difference := rng.uniform(-BURST, BURST)))
            returned += max(0, -difference)
        else:
            amount = rng.uniform(0, BURST)
            timeout_us = rng.choice((0, 200_000, WAIT_US_MAX))
            wait_us = register.send(Reserve(rate, BURST, amount, timeout_us))
            assert (wait_us >= 0) == (abs(wait_us) <= timeout_us)
            if wait_us >= 0:
                assert now_us + wait_us >= max(last_due_us, paused_until_us)
                last_due_us = now_us + wait_us
                grants.append(Grant(last_due_us / 1e6, last_due_us / 1e6, amount - returned))
                returned = 0
    assert excess(grants, RATE, BURST) < 1e-3
    assert seed % 2 or excess(grants, RATE, BURST) > -1, "the budget is used"


@pytest.mark.parametrize("rate", [RATE_MIN, 3, 7e6, AMOUNT_MAX])
def test_extreme_numbers_stay_storable(rate):
    register = Register()
    commands = Correct(rate, AMOUNT_MAX), Pause(rate, WAIT_US_MAX), Reserve(rate, AMOUNT_MAX, AMOUNT_MAX, WAIT_US_MAX)
    for command in 3 * commands:
        assert abs(register.send(command)) < 1 << 63
        assert register.now_ms < register.expires_ms < 1 << 43


@pytest.mark.parametrize("command", [Pause(0.0, 1), Pause(math.nan, 1), Correct(1.0, math.nan), [7], "text"])
def test_a_malformed_command_is_refused(command):
    with pytest.raises(InvalidRequest, match="malformed"):
        Register().send(command)


async def run_processes(sim, skew_ms):
    """Returns the grants of three processes while nodes crash and pause, and messages are lost and duplicated."""
    scenario = Scenario.draw(sim.seed, Profile.NETWORK)
    settings = {**scenario.settings, "network.timeout_ms": 2000}
    skews_ms = {name: skew_ms * (number % 2) for number, name in enumerate(scenario.nodes)}
    rates = dict.fromkeys(scenario.nodes, 1.0)
    cluster = SimCluster(sim, replace(scenario, settings=settings, skews_ms=skews_ms, rates=rates))
    assert await cluster.wait_converged() is None
    until = sim.now + RUN_S
    grants = []

    async def call_repeatedly(client, rng):
        limit = client.rate_limit("r", per_second=RATE, burst=BURST)
        send = limit._send
        earliest = math.inf

        async def send_and_note(command):
            nonlocal earliest
            sent_at = sim.now
            result = await send(command)
            earliest = sent_at + result.number / 1e6
            return result

        limit._send = send_and_note
        while sim.now < until:
            amount = rng.choice((1, 1, 4, BURST))
            with contextlib.suppress(DHTError):
                await limit.reserve(amount, timeout=rng.choice((0, 0.5, 3, None)))
                assert sim.now >= earliest - 1e-6
                grants.append(Grant(earliest, sim.now, amount))
            await asyncio.sleep(rng.uniform(0, 0.2))

    async def process(host):
        rng = sim.stream(host.name)
        async with cluster.client(host, rng) as client:
            await client.connect([f"{name}:7000" for name in scenario.nodes])
            await asyncio.gather(*(call_repeatedly(client, rng) for _ in range(3)))

    hosts = [cluster.client_host(f"app{number}", skew_ms=3_600_000 * number) for number in range(3)]
    for host in hosts:
        host.boot(partial(process, host))
    rng = sim.stream("faults")
    while sim.now < until:
        await asyncio.sleep(rng.uniform(0.5, 1.5))
        name = rng.choice(scenario.nodes)
        pauses = rng.random() < 0.3
        sim.hosts[name].pause() if pauses else sim.hosts[name].kill()
        await asyncio.sleep(rng.uniform(0.1, 1.5))
        sim.hosts[name].resume() if pauses else cluster.boot(name)
    for host in hosts:
        await host.wait_end()
    assert not cluster.findings
    return grants


@pytest.mark.heavy
@pytest.mark.parametrize(("seed", "skew_ms"), [*((seed, 0) for seed in range(5)), (5, 50), (6, 50)])
def test_the_bound_holds_across_processes_failovers_and_retries(seed, skew_ms):
    """The nodes' clocks count whole milliseconds. Their skew enters once at the coordinator, and once by U6."""
    with quiet_logs():
        grants = run_simulation(partial(run_processes, skew_ms=skew_ms), seed=seed).value
    assert excess(grants, RATE, BURST) <= RATE * 2 * (skew_ms + 1) / 1000
    assert sum(grant.amount for grant in grants) > RATE * RUN_S / 2
