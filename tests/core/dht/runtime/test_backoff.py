"""Exponential backoff."""

from __future__ import annotations

from random import Random

from agi.core.dht.runtime.backoff import Backoff


def test_pauses_double_up_to_the_maximum_until_a_reset() -> None:
    backoff = Backoff(1, 5)
    assert [backoff.next_s() for _ in range(5)] == [1, 2, 4, 5, 5]
    backoff.reset()
    assert (backoff.next_s(), backoff.after(10**6)) == (1, 5)


def test_pauses_grow_by_their_factor_from_one_that_a_limit_has_shortened() -> None:
    backoff = Backoff(4, 100, factor=3)
    assert [backoff.next_s(), backoff.next_s(20), backoff.next_s(2), backoff.next_s()] == [4, 12, 2, 6]
    assert backoff.after(2) == 36


def test_jitter_is_half_of_a_pause_either_way() -> None:
    pauses = [Backoff(1, 8, Random(seed)).after(2) for seed in range(200)]
    assert 2 <= min(pauses) < 2.2
    assert 5.8 < max(pauses) < 6
