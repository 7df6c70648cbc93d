"""Records the recovery from a power loss, so that a second power loss can interrupt it."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from lab.crash_states.layout import STORE
from lab.crash_states.marks import Event, Mark
from lab.crash_states.recording import Recording, RecordingError, record
from lab.crash_states.states import State, Tier


class FirstLoss(NamedTuple):
    workload: str
    has_damage: Callable[[Recording, State], bool]
    log_event: str
    """The event with which the recovery reports that it has repaired the damage."""


def _has_torn_log(recording: Recording, state: State) -> bool:
    return re.fullmatch(rf"{STORE}/\d+\.log with a hole", state.damage) is not None


def _has_torn_manifest(recording: Recording, state: State) -> bool:
    """Only the MANIFEST that CURRENT names counts, since the recovery reads no other."""
    current = dict(state.tree).get(f"{STORE}/CURRENT")
    if current is None:
        return False
    manifest = recording.replay.read(current).decode().strip()
    return state.damage == f"{STORE}/{manifest} with a tail of zeros"


def _has_lost_value(recording: Recording, state: State) -> bool:
    """The log then refers to a record that the value file lacks."""
    lacks_value = re.fullmatch(rf"{STORE}/values-\S+ as last synced", state.damage) is not None
    return lacks_value and state.moment.endswith(".log")


SECOND_LOSSES = {
    "second-loss-log": FirstLoss("puts", _has_torn_log, "unsynced_end_cut"),
    "second-loss-manifest": FirstLoss("grow_manifest", _has_torn_manifest, "unsynced_end_cut"),
    "second-loss-value": FirstLoss("puts", _has_lost_value, "unsynced_values_lost"),
}


def record_recovery(loss: FirstLoss, scratch: Path, without_syncs: str) -> Recording:
    """The recording's history starts with what the first run had acknowledged. Raises RecordingError."""
    first = record(loss.workload, scratch / "first")
    candidates = [state for state in first.states if state.tier == Tier.JOURNALED and loss.has_damage(first, state)]
    if not candidates:
        raise RecordingError(f"no state of {loss.workload} has the damage of the first power loss")
    state = candidates[0]
    root = scratch / "second"
    first.replay.build(state.tree, root)
    marks = [*first.history.marks[: state.marks], Mark(Event.POWER_LOSS)]
    second = record("resume", root, without_syncs, marks)
    if loss.log_event not in (root / STORE / "dht.log").read_text():
        raise RecordingError(f"the recovery must log {loss.log_event} for {state.damage}, but did not")
    return second
