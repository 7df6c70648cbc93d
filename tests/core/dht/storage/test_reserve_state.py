"""The decisions about a store's reserve, as tables of cases. Sizes are in MiB."""

from __future__ import annotations

import pytest

from agi.core.dht.errors import StorageError, StorageFull
from agi.core.dht.storage.reserve import MIB, next_size
from agi.core.dht.storage.reserve_state import EXPLANATION, QUOTA_VALID_S, Growth, Phase, ReserveState

UNFLUSHED = 24 * MIB


@pytest.mark.parametrize(
    ("size", "target", "free", "may_shrink", "expected"),
    [
        (0, 40, 999, True, 40),
        (0, 40, 24, True, 12),
        (12, 40, 12, True, 12),  # A second check takes nothing more.
        (12, 40, 0, True, 12),
        (0, 40, 15, True, 0),
        (0, 3, 15, True, 3),
        (40, 30, 999, True, 40),
        (40, 20, 999, True, 20),
        (40, 20, 999, False, 40),
        (40, 0, 999, True, 0),
    ],
)
def test_the_next_size(size, target, free, may_shrink, expected) -> None:
    assert next_size(size * MIB, target * MIB, free * MIB, may_shrink=may_shrink) == expected * MIB


@pytest.mark.parametrize(
    ("fitted", "data", "is_low", "expected"),
    [
        (-1, 1, False, Growth.IGNORE),
        (-1, 3, False, Growth.RESIZE_NOW),
        (-1, 3, True, Growth.RESIZE_SOON),
        (32, 33, False, Growth.IGNORE),
        (32, 36, False, Growth.RESIZE_SOON),
        (32, 42, False, Growth.RESIZE_NOW),
        (32, 99, False, Growth.RESIZE_SOON),
    ],
)
def test_the_reaction_to_growth(fitted, data, is_low, expected) -> None:
    assert ReserveState(fitted * MIB, is_low).on_growth(data * MIB, UNFLUSHED) is expected


@pytest.mark.parametrize(("free", "growth", "expected"), [(999, 0, 4), (999, 3, 1), (6, 0, 2), (6, 5, -1)])
def test_writes_that_free_nothing_get_half_of_a_released_reserve(free, growth, expected) -> None:
    state = ReserveState().released(10 * MIB).released(99 * MIB)
    assert state.spare_bytes(10 * MIB, free * MIB, (10 + growth) * MIB) == expected * MIB


@pytest.mark.parametrize(
    ("reserve", "free", "expected"), [(12, 12, False), (12, 7, True), (0, 7, False), (20, 0, False)]
)
def test_a_store_leaves_free_what_its_reserve_may_not_take(reserve, free, expected) -> None:
    assert ReserveState(is_low=True).is_out_of_room(5 * MIB, 12 * MIB, reserve * MIB, free * MIB) == expected


def test_restoring_takes_at_most_half_and_remembers_a_quota_for_a_while() -> None:
    state = ReserveState(fitted=96 * MIB).released(96 * MIB)
    plan = state.restoration(96 * MIB, 0, is_compacting=False)
    assert plan == (32 * MIB, 40 * MIB)
    assert state.restoration(96 * MIB, 0, is_compacting=True).needed == 72 * MIB
    assert [state.missing_bytes(plan, free * MIB, 96 * MIB, 0) // MIB for free in (30, 40)] == [10, 0]
    assert plan.within(40 * MIB) == (20 * MIB, 20 * MIB)
    assert plan.within(999 * MIB) == plan
    state = state.after_attempt(plan, 30 * MIB, 96 * MIB, now=0)
    cases = (96, 1), (86, 1), (96, QUOTA_VALID_S)
    assert [state.missing_bytes(plan, 999 * MIB, used * MIB, now) // MIB for used, now in cases] == [10, 0, 0]
    assert state.free_bytes(999 * MIB, 96 * MIB) == 30 * MIB
    assert state.after_attempt(plan, plan.needed, 86 * MIB, now=1) == ReserveState()


FULL = StorageFull("no space")
EVENTS = {
    "open": lambda state: state.opened(None),
    "open-full": lambda state: state.opened(state.shortage or FULL),
    "release": lambda state: state.failed(FULL, has_freed_space=True, wait_until=5),
    "fill": lambda state: state.failed(FULL, has_freed_space=False, wait_until=5),
    "break": lambda state: state.failed(StorageError("bad disk"), has_freed_space=False, wait_until=5),
    "stop": ReserveState.stopped,
    "restore": lambda state: state.rechecked(state.shortage, None),
    "restore-late": lambda state: state.rechecked(FULL, None),
}


@pytest.mark.parametrize(
    ("events", "phase"),
    [
        ("release", Phase.RECOVERING),
        ("fill", Phase.STOPPED),
        ("fill open", Phase.ACCEPTING),
        ("release stop fill", Phase.STOPPED),
        ("release open-full", Phase.DELETING),
        ("open-full fill", Phase.RECOVERING),
        ("open-full break", Phase.STOPPED),
        ("open-full restore", Phase.ACCEPTING),
        ("open-full restore-late", Phase.DELETING),
        ("open-full fill restore", Phase.RECOVERING),
    ],
)
def test_the_phases_of_a_full_disk(events, phase) -> None:
    state = ReserveState()
    for event in events.split():
        state = EVENTS[event](state)
    uses_reserve = phase in (Phase.RECOVERING, Phase.DELETING)
    assert state.phase is phase
    assert (state.shortage and state.shortage.message) == (FULL.message + EXPLANATION if uses_reserve else None)
    assert [state.waits_for_room(now) for now in (4, 5)] == [phase is Phase.RECOVERING, False]
