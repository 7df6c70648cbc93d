"""A proposer's ballots are unique for each key, and stay near the clock (R3)."""

from __future__ import annotations

import random

import pytest

from agi.core.dht.protocol.registers import ballots as module
from agi.core.dht.protocol.registers.ballots import CLOCK_LEAD_MAX_S, Ballots
from agi.core.dht.protocol.registers.consensus import accept_refusal, ballot, ms_of, prepare_refusal, round_of

ME = 7
OTHER = 9
START_MS = 1_700_000_000_000


@pytest.mark.parametrize("keys", [1, 3, 100_000])
def test_rounds_and_one_phase_commits_at_any_rate_stay_near_the_clock(keys: int) -> None:
    rng = random.Random(keys)
    ballots = Ballots(ME)
    held = dict[bytes, bytes]()
    now = 0.0
    issued = 0
    for _ in range(20_000):
        now += 0.00002
        key = b"%d" % rng.randrange(keys)
        wall_ms = START_MS + int(now * 1000)
        if rng.random() < 0.5:
            new = ballots.ballot_for_overwrite(key, held.get(key), b"", wall_ms, now)
            assert accept_refusal(new, b"", held.get(key)) is None
        elif ballots.pause_s(key, wall_ms, now):
            continue
        else:
            new = ballots.begin(key, wall_ms, now)
            assert prepare_refusal(new, b"", held.get(key)) is None
        assert new > held.get(key, b"")
        assert ms_of(new) <= wall_ms + CLOCK_LEAD_MAX_S * 1000 + 2
        held[key] = new
        issued += 1
    assert issued == 20_000 if keys > 3 else 10_000 < issued < 12_000


def test_a_ballot_never_recurs_whatever_clocks_and_competitors_do(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "KEYS_PER_BALLOT_MAX", 3)
    rng = random.Random(1)
    ballots = Ballots(ME)
    last = dict[bytes, bytes]()
    for step in range(5000):
        key = b"%d" % rng.randrange(6)
        wall_ms = START_MS + step // 3 + rng.randrange(-20, 3)
        if rng.random() < 0.1:
            competing = ballot(wall_ms + rng.randrange(30), OTHER)
            ballots.advance_past(competing)
            last[key] = max(last.get(key, b""), competing)
        new = ballots.begin(key, wall_ms, 0.0)
        assert new[:6] > last.get(key, b"")[:6]
        last[key] = new


@pytest.mark.parametrize(
    ("held", "promise"),
    [
        (ballot(START_MS + 50, OTHER), b""),
        (ballot(START_MS, ME), ballot(START_MS + 50, OTHER)),
        (ballot(START_MS + 50, ME)[:6] + b"\xff\xff" + ME.to_bytes(8), b""),
        (None, ballot(START_MS + 50, ME)),
    ],
)
def test_a_one_phase_commit_preempts_a_round_that_it_cannot_continue(held: bytes | None, promise: bytes) -> None:
    assert round_of(Ballots(ME).ballot_for_overwrite(b"k", held, promise, START_MS, 0.0)) == ballot(START_MS + 51, ME)
