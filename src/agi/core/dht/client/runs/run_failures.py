"""Decides what becomes of a run's failed calls when one of them ends its function (J22)."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from agi.core.dht.runs.histories import Call


class RunFailures:
    """The failed calls of one attempt.

    Attributes:
        raised: the call of each error that the function has been given.
    """

    def __init__(self) -> None:
        self.raised: dict[BaseException, Call] = {}
        self._stored: set[str] = set()
        """The names of the calls whose failures may be in the history."""
        self._acted_on: set[str] = set()
        """The failed calls after which the function has begun a step or a wait."""
        self._handled: set[str] = set()
        """The failures that the function was handling when it began its last step."""
        self._beside: list[Call] = []
        """The failures that only the steps of that handler have followed."""

    def step_begins(self, failed: list[Call], handled: BaseException | None) -> None:
        """Notes the failures that are about to be stored for a step, and the exception that its caller is handling."""
        self._stored.update(call.name for call in failed)
        names = {call.name for call in self.causes(handled)}
        if names != self._handled:
            self._handled = names
            self._beside = []
        if names:
            self._beside += failed

    def act_on(self, failed: Iterable[Call]) -> None:
        for call in failed:
            self._stored.add(call.name)
            self._acted_on.add(call.name)

    def causes(self, error: BaseException | None) -> list[Call]:
        return [self.raised[each] for each in _chain(error) if each in self.raised]

    def is_final(self, error: BaseException) -> bool:
        """Returns whether an error must not lead to another attempt. A child has used up its own attempts. A call that
        has followed a step's failure may have undone earlier steps, which would still count as finished."""
        return any(call.kind == "gather" or call.name in self._acted_on for call in self.causes(error))

    def stored_with(self, error: BaseException | None) -> list[Call]:
        """Returns the stored failures that have caused an error, and those that were stored only for its handler."""
        calls = self.causes(error)
        if any(call.name in self._handled for call in calls):
            calls += self._beside
        return [*{call.name: call for call in calls if call.name in self._stored}.values()]


def _chain(error: BaseException | None) -> Iterator[BaseException]:
    """Leaves out `__context__`, because a function that fails while it handles a failure has acted on that."""
    left = [error]
    seen = set()
    while left:
        each = left.pop()
        if each is not None and id(each) not in seen:
            seen.add(id(each))
            yield each
            left += [each.__cause__, *(each.exceptions if isinstance(each, BaseExceptionGroup) else ())]
