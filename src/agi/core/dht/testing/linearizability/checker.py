"""Checks whether a history of operations (testing/history.py) is linearizable, and locates any violation.

A history is linearizable if its operations have a total order in which each operation, executed sequentially, gives its
recorded result, and none precedes an operation that returned before it was invoked (Herlihy and Wing, "Linearizability:
a correctness condition for concurrent objects", TOPLAS 12(3), 1990). Failed operations are omitted. An operation with
an unknown outcome may appear anywhere after its invocation, or not at all.

The algorithm is Wing and Gong's depth-first search ("Testing and verifying concurrent objects", Journal of Parallel and
Distributed Computing 17, 1993) with Lowe's memoization ("Testing for linearizability", Concurrency and Computation
29(4), 2017), so it visits no configuration twice. A configuration is a set of linearized operations and the resulting
state. Objects are checked independently, because a history is linearizable if and only if each object's history is
(Herlihy and Wing, theorem 1; Horn and Kroening, "Faster linearizability checking via P-compositionality", FORTE 2015).

Five rules prune the search. If the remaining operations have a linearization, each rule preserves one that uses no more
unknown-outcome operations:

1. Observers (reads and refusals) never change the state. They are linearized as soon as they are eligible and their
   result matches, because any linearization allows moving them up to that point.
2. An unknown-outcome operation is used only where it is needed: it must change the state, and the next operation must
   not be one that ignores the state (`Step.blind`).
3. Among identical unknown-outcome operations, the earliest is used first, because it fits wherever a later one does.
4. A configuration is skipped if a visited one dominates it: that one has the same state and the same known-outcome
   operations, and has used a subset of its unknown-outcome operations. (Lowe requires equal sets.)
5. A value is not overwritten while remaining operations need it (reads, or a compare-and-set from it) and none can
   produce it again.

The rules are also sound in combination. Among the visited configurations that can be completed, take the minimal one:
the fewest known-outcome operations left, then the fewest unknown-outcome operations still needed, then the fewest used.
If a rule prunes the next step of its shortest completion, that rule identifies a smaller visited configuration, which
is a contradiction.

A model also drops unknown-outcome operations that nothing in the history could observe. The problem remains
NP-complete, so the number of configurations is limited. Reaching the limit gives the verdict `unknown`, never a wrong
verdict.
"""

from __future__ import annotations

import enum
from collections import defaultdict
from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, TypeAlias

from agi.core.dht.testing.history import Completion, Function, RecordedOperation
from agi.core.dht.testing.linearizability.models import UNTOLD, LockModel, Model, RegisterModel, State, Step

__all__ = ["LIMIT", "SHOWN", "Result", "Verdict", "Violation", "check"]

LIMIT: Final = 1_000_000
"""The maximum number of search states that the linearizability checker visits per key before it gives up. That many
take up to 300 MB and about 10 s."""
SHOWN: Final = 20
"""The maximum number of operations printed in the report of a linearizability violation."""
STATES_SHOWN: Final = 8
SUMS_MAX: Final = 1_000_000
"""The maximum number of counter values to enumerate for increments whose outcome is unknown. Above it, the search no
longer prunes orders that overwrite a value which is still needed (rule 5 in the module docstring)."""


class Verdict(enum.StrEnum):
    LINEARIZABLE = "linearizable"
    VIOLATION = "violation"
    UNKNOWN = "unknown"
    """The checker gave up after visiting its maximum number of search states, so the history may or may not be
    linearizable."""


@dataclass(frozen=True, slots=True)
class Violation:
    """A key or lock whose recorded operations are not linearizable, with the evidence.

    Attributes:
        model, key: the name of the specification that was violated, such as "register" or "lock", and the key.
        prefix: its operations in the shortest non-linearizable prefix of the history, in invocation order. The prefix
            ends with the completion of `failing`. Operations not completed by then are pending, and failed operations
            are omitted.
        failing: the operation whose result no linearization explains.
        states: some states that were possible before it, formatted by the model's `show`. Omits states that need an
            otherwise unobserved unknown-outcome operation. Empty if the search for states reached its limit.
        window_ns: the time span that covers `failing` and the completed operations that overlap it, from the earliest
            invocation to the completion of `failing`.
        shortest: False if the search for the shortest prefix reached its limit, so a shorter one may exist.
    """

    model: str
    key: str
    prefix: tuple[RecordedOperation, ...]
    failing: RecordedOperation
    states: tuple[str, ...]
    window_ns: tuple[int, int]
    shortest: bool = True

    def describe(self, shown: int = SHOWN) -> str:
        """Returns a readable report of the violation: the operation whose result cannot be explained, and the last
        `shown` operations that lead up to it."""
        begin_ns, end_ns = self.window_ns
        states = "; ".join(self.states) or "not known"
        shortest = "smallest failing prefix" if self.shortest else "a failing prefix"
        lines = [
            f"{self.model} {self.key!r}: nothing explains {self.failing}",
            f"  window: {begin_ns / 1e6:.6f} to {end_ns / 1e6:.6f} ms",
            f"  possible before it: {states}",
            f"  {shortest}: {len(self.prefix)} operations, up to the completion of #{self.failing.number}",
        ]
        left_out = max(0, len(self.prefix) - max(0, shown))
        if left_out:
            lines.append(f"    ... {left_out} before these")
        for op in self.prefix[left_out:]:
            lines.append(f"  {'>' if op.number == self.failing.number else ' '} {op}")
        return "\n".join(lines)


@dataclass(frozen=True, slots=True)
class Result:
    """The result of a linearizability check.

    Attributes:
        verdict: VIOLATION if any key's operations are not linearizable, else UNKNOWN if the search gave up on any key,
            else LINEARIZABLE.
        objects, operations: the number of keys and locks, and of operations, in the history.
        explored: the number of search states visited, excluding those visited to narrow down violations.
        violations: at most one for each key or lock.
        undecided: the keys and locks on which the search gave up, each as "model 'key'".
    """

    verdict: Verdict
    objects: int
    operations: int
    explored: int
    violations: tuple[Violation, ...] = ()
    undecided: tuple[str, ...] = ()

    def describe(self, shown: int = SHOWN) -> str:
        """Returns a readable report: a line with the verdict, then all violations and undecided objects."""
        lines = [f"{self.verdict} ({self.objects} objects, {self.operations} operations, {self.explored} states)"]
        lines += [violation.describe(shown) for violation in self.violations]
        lines += [f"{name}: search limit reached" for name in self.undecided]
        return "\n".join(lines)


_LOCKS = frozenset({Function.LOCK, Function.UNLOCK})


def check(operations: Iterable[RecordedOperation], *, limit: int = LIMIT, model: Model | None = None) -> Result:
    """Checks whether a history is linearizable. The operations may be passed in any order.

    Args:
        limit: the maximum number of search states per key, and again for narrowing down a violation.
        model: the model for every key. By default, lock and unlock use a LockModel and all other operations a
            RegisterModel. A lock and a register with the same key are separate objects.

    Raises:
        MalformedHistory: the model does not support an operation.
    """
    objects: dict[tuple[str, str], list[RecordedOperation]] = defaultdict(list)
    models: dict[str, Model] = {}
    count = 0
    for op in sorted(operations, key=lambda op: op.invoked):
        count += 1
        own = model or (_LOCK if op.f in _LOCKS else _REGISTER)
        models[own.name] = own
        kept = objects[own.name, op.key]
        if op.outcome is not Completion.FAIL:
            kept.append(op)
    explored = 0
    violations: list[Violation] = []
    undecided: list[str] = []
    for (name, key), own_operations in objects.items():
        search = _Search(models[name], own_operations, limit)
        verdict = search.run()
        explored += search.explored
        if verdict is Verdict.VIOLATION:
            violations.append(_violation(models[name], key, own_operations, limit))
        elif verdict is Verdict.UNKNOWN:
            undecided.append(f"{name} {key!r}")
    if violations:
        verdict = Verdict.VIOLATION
    elif undecided:
        verdict = Verdict.UNKNOWN
    else:
        verdict = Verdict.LINEARIZABLE
    return Result(verdict, len(objects), count, explored, tuple(violations), tuple(undecided))


_LOCK = LockModel()
_REGISTER = RegisterModel()
_FORCED, _KNOWN, _UNKNOWN = range(3)
_Mark: TypeAlias = tuple[int, int, tuple[int, list[int], int], tuple[State, int, int, int, int, bool]]
"""A point to which the linearizability search can backtrack: the kind of choice made there, the operation chosen, and
the search state before it."""


@dataclass(slots=True)
class _Search:
    """The search for a linearization of one object's operations."""

    model: Model
    operations: Sequence[RecordedOperation]
    limit: int
    foresight: bool = True
    """Whether to prune orders that overwrite a value which a remaining operation still needs. Without this pruning, the
    search gets as far into the history as possible, which helps to locate a violation."""
    explored: int = 0
    deepest: int = -1
    """How far the search has got: the index in the history of the latest operation return before which all operations
    could be linearized."""
    states: list[State] = field(default_factory=list)
    """Some of the states that the key could have at the furthest point that the search reached, for the violation
    report."""

    def run(self) -> Verdict:
        steps: list[Step] = []
        events: list[tuple[int, int, bool]] = []
        unknown: list[tuple[int, Step]] = []
        for op, step in zip(self.operations, self.model.steps(self.operations), strict=True):
            if op.outcome is not Completion.OK:
                if step is not None:
                    unknown.append((op.invoked, step))
                continue
            assert step is not None and op.returned is not None
            events += [(op.invoked, len(steps), True), (op.returned, len(steps), False)]
            steps.append(step)
        events.sort()
        supply = _Supply(self.model, steps, [step for _, step in unknown], self.foresight)
        if supply.short():
            return Verdict.VIOLATION
        return self._walk(_Path(steps, _Events(events), unknown, supply, self.model.initial))

    def _walk(self, path: _Path) -> Verdict:
        entered: dict[tuple[int, int, State], list[int]] = {}
        while path.observe():
            self._reached(path.first_return, path.state)
            is_new = self._enters(entered, (path.base, path.ahead, path.state), path.used)
            if self.explored > self.limit:
                return Verdict.UNKNOWN
            has_moved = is_new and path.advance()
            while not has_moved:
                if not path.backtrack():
                    return Verdict.VIOLATION
                has_moved = path.advance()
        return Verdict.LINEARIZABLE

    def _reached(self, at: int, state: State) -> None:
        if at > self.deepest:
            self.deepest = at
            self.states = []
        if at == self.deepest and len(self.states) < STATES_SHOWN and state not in self.states:
            self.states.append(state)

    def _enters(
        self, entered: dict[tuple[int, int, State], list[int]], known: tuple[int, int, State], used: int
    ) -> bool:
        """Marks a search state as visited. Returns False if it can be pruned, because an equivalent state was already
        reached with a subset of its unknown-outcome operations (rule 4)."""
        sets = entered.get(known)
        if sets is None:
            entered[known] = [used]
            self.explored += 1
            return True
        # A long list costs time, which counts towards the limit too.
        self.explored += 1 + len(sets) // 64
        if any(fewer & used == fewer for fewer in sets):
            return False
        sets.append(used)
        return True


class _Events:
    """The calls and returns of the completed operations, as a doubly linked list in time order.

    Linearizing an operation unlinks both of its nodes. The calls before the first return are eligible next. Node `end`
    is both ends of the list.
    """

    def __init__(self, events: list[tuple[int, int, bool]]) -> None:
        self.end = end = len(events)
        self.place = [at for at, _, _ in events]
        self.owner = [owner for _, owner, _ in events]
        self.is_call = [begins for _, _, begins in events]
        self.call_of = [0] * (end // 2)
        self.return_of = [0] * (end // 2)
        for node, (_, owner, begins) in enumerate(events):
            (self.call_of if begins else self.return_of)[owner] = node
        self.after = [*range(1, end + 1), 0]
        self.before = [end, *range(end)]

    def unlink(self, op: int) -> None:
        after = self.after
        before = self.before
        for node in (self.call_of[op], self.return_of[op]):
            after[before[node]] = after[node]
            before[after[node]] = before[node]

    def relink(self, op: int) -> None:
        after = self.after
        before = self.before
        for node in (self.return_of[op], self.call_of[op]):
            after[before[node]] = before[after[node]] = node


class _Path:
    """A partial linearization, which the search extends and takes back.

    Completed operations are numbered in invocation order. The set of linearized ones is a compact bitset: all before
    `base` are linearized, and bit i of `ahead` represents operation base + i. `used` is the bitset of the
    unknown-outcome operations used so far.
    """

    def __init__(
        self, steps: list[Step], events: _Events, unknown: list[tuple[int, Step]], supply: _Supply, initial: State
    ) -> None:
        self._steps = steps
        self._events = events
        self._unknown = unknown
        self._supply = supply
        self._twins = _twins(step for _, step in unknown)
        self._trail: list[_Mark] = []
        self.state = initial
        self._held = supply.initial
        self.base = self.ahead = self.used = self.first_return = 0
        self._idle = False
        """Whether the operation linearized last has an unknown outcome, and no later one has depended on it yet."""
        self._choices: list[int] = []
        """The return events of the operations that are eligible in this configuration."""
        self._chosen = 0
        """How many options have been tried here: first the eligible operations, then those with an unknown outcome."""

    def observe(self) -> bool:
        """Begins a new search step: linearizes the eligible reads and refusals that match the state (rule 1), and lists
        the other eligible operations as choices. Returns False if all completed operations are linearized."""
        events = self._events
        choices = []
        node = events.after[events.end]
        while node != events.end and events.is_call[node]:
            op = events.owner[node]
            if not self._steps[op].observer:
                choices.append(events.return_of[op])
            elif self._steps[op].apply(self.state) is not None:
                self._take(_FORCED, op)
                node = events.before[node]  # The next node may have been its return.
            node = events.after[node]
        if node == events.end:
            return False
        choices.sort()  # The operation that returned first probably took effect first.
        self._choices = choices
        self._chosen = 0
        self.first_return = events.place[node]
        return True

    def advance(self) -> bool:
        """Linearizes the next untried operation that is valid in the current state. Returns False if none is left."""
        while self._chosen < len(self._choices):
            op = self._events.owner[self._choices[self._chosen]]
            self._chosen += 1
            step = self._steps[op]
            may_follow = not (self._idle and step.blind) and not self._supply.loses(op, self._held)
            if not may_follow:
                continue
            following = step.apply(self.state)
            if following is not None:
                self._held = self._take(_KNOWN, op)
                self.state = following
                return True
        return self._advance_by_unknown_op()

    def _advance_by_unknown_op(self) -> bool:
        known = len(self._steps)
        used = self.used
        twins = self._twins
        for op in range(max(0, self._chosen - known), len(self._unknown)):
            invoked, step = self._unknown[op]
            if invoked > self.first_return:
                break
            if used >> op & 1:
                continue
            has_unused_twin = twins[op] >= 0 and not used >> twins[op] & 1
            if has_unused_twin or (self._idle and step.blind):
                continue
            if not self._supply.loses(known + op, self._held):
                following = step.apply(self.state)
                if following is not None and following != self.state:
                    self._chosen = known + op + 1
                    self._held = self._take(_UNKNOWN, known + op)
                    self.state = following
                    return True
        return False

    def _take(self, kind: int, op: int) -> int:
        """Appends operation number `op` to the path. Returns the number that identifies the value it writes."""
        options = self._chosen, self._choices, self.first_return
        self._trail.append((kind, op, options, (self.state, self._held, self.base, self.ahead, self.used, self._idle)))
        self._idle = kind == _UNKNOWN
        if self._idle:
            self.used |= 1 << (op - len(self._steps))
        else:
            self._events.unlink(op)
            self.base, self.ahead = _with(self.base, self.ahead, op)
        return self._supply.take(op)

    def backtrack(self) -> bool:
        """Takes back the last choice that was not forced. Returns False if there is none."""
        while self._trail:
            kind, op, options, configuration = self._trail.pop()
            self._supply.put_back(op)
            if kind != _UNKNOWN:
                self._events.relink(op)
            if kind != _FORCED:
                self._chosen, self._choices, self.first_return = options
                self.state, self._held, self.base, self.ahead, self.used, self._idle = configuration
                return True
        return False


class _Supply:
    """Counts how many of the remaining operations need each value and how many produce it, so that the search never
    overwrites a value that is still needed (pruning rule 5).

    Completed steps are numbered first, then unknown-outcome steps. Values are numbered too, with -1 for none.
    """

    def __init__(self, model: Model, known: Sequence[Step], unknown: Sequence[Step], wanted: bool) -> None:
        steps = [*known, *unknown]
        sums = _sums(steps)
        self._on = wanted and sums is not None and all(_is_foreseen(step) for step in steps)
        numbers: dict[Hashable, int] = {UNTOLD: -1}
        self.initial = numbers.setdefault(model.initial_value, 0)
        self._needs = [numbers.setdefault(step.needs, len(numbers)) for step in known] + [-1] * len(unknown)
        self._gives = [numbers.setdefault(step.gives, len(numbers)) for step in steps]
        self._needed = [0] * (len(numbers) + 1)  # The last entry of both lists is that of -1.
        self._given = [0] * (len(numbers) + 1)
        for step in range(len(steps)):
            self.put_back(step)
        for value in sums or ():  # One more than can be taken, so the count never reaches 0.
            if value in numbers:
                self._given[numbers[value]] += 1

    def short(self) -> bool:
        """Whether some operation needs a value that no operation produces."""
        if not self._on:
            return False
        return any(
            needed and not given and value != self.initial
            for value, (needed, given) in enumerate(zip(self._needed[:-1], self._given[:-1], strict=True))
        )

    def loses(self, step: int, held: int) -> bool:
        """Whether linearizing operation number `step` next would overwrite the current value, `held`, although a
        remaining operation needs that value and none can write it again."""
        if not self._on or held < 0 or self._given[held] or self._gives[step] in (held, -1):
            return False
        return self._needed[held] > (self._needs[step] == held)

    def take(self, step: int) -> int:
        """Records that operation number `step` has been linearized, so it no longer needs or supplies a value. Returns
        the number of the value that it writes, or -1."""
        self._needed[self._needs[step]] -= 1
        self._given[self._gives[step]] -= 1
        return self._gives[step]

    def put_back(self, step: int) -> None:
        self._needed[self._needs[step]] += 1
        self._given[self._gives[step]] += 1


def _is_foreseen(step: Step) -> bool:
    return step.observer or step.gives != UNTOLD or step.adds is not None


def _sums(steps: Iterable[Step]) -> set[int] | None:
    """Returns every value that a counter could reach if any subset of the increments with unknown outcome took effect,
    or None if there are too many."""
    starts = {0}
    added = set[int]()
    for step in steps:
        if step.adds is not None:
            added |= {step.adds} | {total + step.adds for total in added}
        elif isinstance(step.gives, int):
            starts.add(step.gives)
        if len(added) * len(starts) > SUMS_MAX:
            return None
    return {start + total for start in starts for total in added}


def _twins(steps: Iterable[Step]) -> list[int]:
    """Returns, for each operation, the index of the previous one with an identical effect, or -1. The search tries
    identical operations in only one order."""
    last: dict[Hashable, int] = {}
    twins = []
    for place, step in enumerate(steps):
        twins.append(-1 if step.same is None else last.get(step.same, -1))
        last[step.same] = place
    return twins


def _with(base: int, ahead: int, place: int) -> tuple[int, int]:
    """Adds the index `place` to a set of operation indexes, and returns the new (base, ahead). The set contains all
    indexes below `base`, and `base + i` for each bit i of `ahead`."""
    ahead |= 1 << (place - base)
    if ahead & 1:
        ones = (~ahead & (ahead + 1)).bit_length() - 1
        return base + ones, ahead >> ones
    return base, ahead


def _violation(model: Model, key: str, operations: Sequence[RecordedOperation], limit: int) -> Violation:
    """Builds the report for a key whose history is not linearizable. It finds the shortest non-linearizable prefix of
    the history by binary search, which works because every longer prefix fails too."""
    ends = sorted(op.returned for op in operations if op.outcome is Completion.OK and op.returned is not None)
    low = 0
    high = len(ends) - 1
    shortest = True
    left = limit

    def search(end: int, foresight: bool) -> tuple[Verdict, _Search]:
        nonlocal left
        # Use only part of the limit, to leave some for later searches.
        made = _Search(model, _cut(operations, ends[end]), left // 4, foresight)
        verdict = made.run()
        left = max(0, left - made.explored)
        return verdict, made

    # The deepest point reached is at the answer, or slightly before it.
    probe = ends.index(search(high, foresight=False)[1].deepest)
    while low < high:
        probe = min(max(probe, low), high - 1)
        verdict, _ = search(probe, foresight=True)
        if verdict is Verdict.VIOLATION:
            high = probe
            probe = probe - 1
        else:
            shortest = shortest and verdict is not Verdict.UNKNOWN
            low = probe + 1
            probe = (low + high) // 2
    _, farthest = search(high, foresight=False)
    prefix = farthest.operations
    failing = next(op for op in prefix if op.returned == ends[high])
    assert failing.returned is not None and failing.returned_ns is not None
    # These operations return before `failing` does. They overlap it unless they returned before its invocation.
    overlapping = [
        op.invoked_ns
        for op in prefix
        if op.outcome is Completion.OK and op.returned is not None and op.returned > failing.invoked
    ]
    window_ns = min(overlapping), failing.returned_ns
    states = tuple(model.show(state) for state in farthest.states) if farthest.deepest == ends[high] else ()
    return Violation(model.name, key, tuple(prefix), failing, states, window_ns, shortest)


def _cut(operations: Iterable[RecordedOperation], end: int) -> list[RecordedOperation]:
    """Returns the history as it was just after event `end`."""
    kept = []
    for op in operations:
        if op.invoked > end:
            continue
        if op.returned is not None and op.returned > end:
            op = replace(op, outcome=Completion.PENDING, result=None, returned=None, returned_ns=None)
        kept.append(op)
    return kept
