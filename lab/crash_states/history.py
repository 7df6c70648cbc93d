"""Derives from a workload's marks what the store may hold after a power loss.

As a linearizability checker does, it follows every order of overlapping steps. A step that has ended has taken effect,
and a step in flight may or may not have. A power loss may go back to any moment since the last durable mark.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from lab.crash_states.marks import Event, Mark, Step

Data = frozenset[tuple[str, str]]
"""Each key that exists, with the digest of its value."""


class _Outcome(NamedTuple):
    data: Data
    applied: frozenset[int] = frozenset()
    """The steps in flight that have taken effect."""


@dataclass(frozen=True)
class Expectation:
    """What must be true after a power loss at one moment."""

    keys: list[str]
    allowed: set[Data]
    transactions: list[list[str]]
    """The groups of keys that were written atomically."""
    versions: dict[tuple[str, str | None], int]
    """The version of each durable write, by key and digest."""
    token: int
    began: list[str]
    ended: list[str]
    settings: list[str]


class History:
    def __init__(self, marks: list[Mark]) -> None:
        self.marks = marks
        self._allowed: list[set[Data]] = []
        """The data that a power loss may leave after each mark."""
        outcomes = {_Outcome(frozenset())}
        in_flight: dict[int, Step] = {}
        allowed: set[Data] = set()
        for mark in marks:
            if mark.event == Event.POWER_LOSS:
                in_flight.clear()
                outcomes = {_Outcome(data) for data in allowed}
            elif mark.step and mark.event == Event.STEP_BEGAN:
                in_flight[mark.step.number] = mark.step
                outcomes = _apply_in_any_order(outcomes, list(in_flight.values()))
            elif mark.step:
                del in_flight[mark.step.number]
                outcomes = _require(outcomes, mark.step)
            current = {outcome.data for outcome in outcomes}
            allowed = current if mark.is_durable else allowed | current
            self._allowed.append(allowed)

    def count_through(self, event: Event) -> int:
        """Returns the number of marks up to and including the last one of this kind."""
        return max(count for count, mark in enumerate(self.marks, 1) if mark.event == event)

    def describe_step(self, count: int) -> str:
        """Says what the workload was doing after `count` marks."""
        for mark in reversed(self.marks[:count]):
            if mark.step:
                when = "during" if mark.event == Event.STEP_BEGAN else "after"
                return f"{when} {mark.step.name}"
        return "during open"

    def expect(self, count: int) -> Expectation:
        """Returns the expectation for a power loss after `count` marks."""
        marks = self.marks[:count]
        durable_count = max((index for index, mark in enumerate(marks, 1) if mark.is_durable), default=0)
        durable_marks = marks[:durable_count]
        keys: set[str] = set()
        for step in _steps(self.marks, Event.STEP_BEGAN):
            keys.update(step.writes, step.increments)
        versions = {}
        for step in _steps(durable_marks, Event.STEP_ENDED):
            for key, version in step.versions.items():
                versions[key, step.writes[key]] = version
        began = _steps(marks, Event.STEP_BEGAN)
        return Expectation(
            keys=sorted(keys),
            allowed=self._allowed[count - 1],
            transactions=[list(step.writes) for step in began if len(step.writes) > 1],
            versions=versions,
            token=max(mark.token for mark in marks),
            began=[step.name for step in began],
            ended=[step.name for step in _steps(marks, Event.STEP_ENDED)],
            settings=marks[-1].settings,
        )


def _steps(marks: list[Mark], event: Event) -> list[Step]:
    return [mark.step for mark in marks if mark.step and mark.event == event]


def _apply(data: Data, step: Step) -> Data:
    values: dict[str, str | None] = dict(data)
    values.update(step.writes)
    for key in step.increments:
        values[key] = str(int(values.get(key) or 0) + 1)
    return frozenset((key, value) for key, value in values.items() if value is not None)


def _apply_in_any_order(outcomes: set[_Outcome], steps: list[Step]) -> set[_Outcome]:
    """Returns the outcomes together with all that follow from them if more of the steps take effect."""
    found = set(outcomes)
    pending = list(outcomes)
    while pending:
        outcome = pending.pop()
        for step in steps:
            if step.number in outcome.applied:
                continue
            following = _Outcome(_apply(outcome.data, step), outcome.applied | {step.number})
            if following not in found:
                found.add(following)
                pending.append(following)
    return found


def _require(outcomes: set[_Outcome], ended: Step) -> set[_Outcome]:
    """Returns the outcomes in which a step that has ended took effect."""
    return {_Outcome(data, applied - {ended.number}) for data, applied in outcomes if ended.number in applied}
