"""Breaks each rule of rate limits, and requires the test that cites it to fail."""

from __future__ import annotations

from unittest import mock

import pytest
from rate_limits import test_rate_limit_calls as calls
from rate_limits import test_rate_limit_model as model

from agi.core.dht import RateLimited
from agi.core.dht.client.api import rate_limits as limits
from agi.core.dht.protocol.registers import consensus, exactly_once
from agi.core.dht.protocol.registers import rate_limits as commands
from agi.core.dht.testing.simulation import free_clients

MUTANTS = {
    "U1": (
        (exactly_once, "IDEMPOTENT_KINDS", (*consensus.IDEMPOTENT_KINDS, consensus.RATE_LIMIT)),
        calls.test_a_failover_neither_fails_a_reservation_nor_counts_it_twice,
    ),
    "U2": (
        (commands, "_earliest_start_us", lambda bucket, now_us: max(now_us, bucket.paused_until_us)),
        calls.test_a_returned_amount_lets_no_caller_overtake,
    ),
    "U3": (
        (limits.RateLimit, "_is_paused_at", mock.AsyncMock(return_value=False)),
        calls.test_a_pause_holds_new_callers_and_those_that_wait,
    ),
    "U4": (
        (commands, "_whole_at_us", lambda bucket, per_second: max(bucket.at_us, bucket.paused_until_us)),
        lambda _, client: calls.test_the_key_lasts_until_the_budget_is_whole_and_no_longer(client),
    ),
    "U5": ((limits._Line, "_is_full", lambda _: False), calls.test_a_process_that_ends_loses_only_a_few_seconds),
    "U6": (
        (limits.RateLimit, "_time_of", lambda self, *_: self._core.clock.monotonic()),
        calls.test_a_failover_does_not_delay_a_caller_that_has_to_wait,
    ),
}


@pytest.mark.heavy
@pytest.mark.parametrize("rule", MUTANTS)
async def test_rate_limits_need_each_rule(rule, cluster, client):
    mutant, test = MUTANTS[rule]
    with mock.patch.object(*mutant), pytest.raises((AssertionError, RateLimited)):
        await test(cluster, client)


@pytest.mark.heavy
def test_the_simulation_notices_a_key_that_expires_early():
    with mock.patch.object(*MUTANTS["U4"][0]), pytest.raises(AssertionError):
        model.test_the_bound_holds_across_processes_failovers_and_retries(0, 0)
    free_clients()
