"""Every integration and service works again, later and larger. second_run_cases.py has a row for each."""

from __future__ import annotations

import contextlib
import inspect
import itertools
import pickle
import pkgutil
import socket
from collections.abc import Callable, Iterator
from importlib import import_module

import pytest
from common_failures_support import in_fork, use
from rig import WRITE_S, Rig
from second_run_cases import CASES, ROWS, Row, Subject

from agi.core.dht import ConnectFailed, DHTError, InvalidRequest, cognitive, integrations
from agi.core.dht.integrations import base, cache_base
from agi.core.dht.integrations.langgraph.postgres_calls import PostgresCalls, PostgresStoreCalls

TTL_S = 86_400.0
LEASE_S = 20.0
"""Longer than the lease of any slot or announcement."""
USUAL = 6
"""The number of steps in a short conversation."""
COPIES = 6
"""How many times a byte that a step adds may be sent, received or stored."""
STEP_BYTES = 5000
HEAD_BYTES = 64_000
"""What the average step may cost besides. A history rewrites its newest entries, up to a fixed size."""
COMPACTION_BYTES = 8 << 20
"""What any one step may cost besides."""


def rows(wanted: Callable[[Row], bool] = lambda _: True, **variants: list):
    """Runs a test for each wanted row. Rows with a history get all values of a variant, and the others the first."""
    chosen = [
        pytest.param(row, *values, id="-".join(map(str, (name, *values))))
        for name, row in ROWS.items()
        for values in itertools.islice(itertools.product(*variants.values()), None if row.history else 1)
        if wanted(row)
    ]
    return pytest.mark.parametrize(["row", *variants], chosen)


@pytest.fixture
def rig() -> Iterator[Rig]:
    with Rig() as rig:
        yield rig


class Model:
    """A thread, session or value, and what a reader must see of it. Small and large steps alternate."""

    def __init__(self, rig: Rig, row: Row, name: str, ttl: float | None = None) -> None:
        self.rig = rig
        self.row = row
        self.name = name
        self.ttl = ttl if row.expires else None
        self.expected: list[str] = []
        self._numbers = itertools.count()
        self.subject = self.new_process()

    def new_process(self) -> Subject:
        return self.row.subject(self.rig.client(), self.name, self.ttl)

    def after(self, text: str) -> list[str]:
        return [*self.expected[: len(self.expected) * self.row.history], text] if self.row.keeps else []

    def next_text(self, size: int | None = None) -> str:
        number = next(self._numbers)
        return f"{number} ".ljust(size or (20 if number % 2 else self.row.large), "x")

    def step(self, size: int | None = None) -> None:
        text = self.next_text(size)
        self.subject.step(text)
        self.rig.settle(self.subject.client)
        self.expected = self.after(text)

    def check(self, *others: list[str]) -> None:
        """Checks that a reader sees the expected texts, or one of the other outcomes, which it then expects."""
        found = self.subject.read()
        is_allowed = found in (self.expected, *others)
        assert is_allowed, f"read {[text[:5] for text in found]}; expected {[text[:5] for text in self.expected]}"
        self.expected = found

    def expire(self, *, to_the_end: bool) -> None:
        """Reads after each instant at which a key expires, and finds all or nothing. Unless `to_the_end`, it stops as
        soon as there is nothing, while leftover keys may still be live."""
        for instant in self.rig.expiries(self.subject.client):
            self.rig.move_clock(instant + WRITE_S / 2 - self.rig.now)
            self.check([])
            if not self.expected and not to_the_end:
                return
        assert not self.expected, "it never expires"

    def kill_during(self, call: Callable[[Subject], object], messages: int) -> bool:
        """Makes a call in a process that is killed after sending some messages. Returns False if it finished first."""
        victim = self.new_process()
        self.rig.kill_after(victim.client, messages)
        error = None
        try:
            call(victim)
            self.rig.settle(victim.client)
        except Exception as raised:  # noqa: BLE001  # Each framework has its own exception types.
            error = raised
        killed = self.rig.end(victim.client)
        assert killed or error is None, error
        self.rig.move_clock(0 if self.row.keeps else LEASE_S)
        self.subject = self.new_process()
        return killed


def test_every_integration_and_service_has_a_row() -> None:
    for module in pkgutil.walk_packages(integrations.__path__, f"{integrations.__name__}."):
        import_module(module.name)
    found = set()
    left = [base.Integration]
    while left:
        kinds = left.pop().__subclasses__()
        left += kinds
        found |= {kind for kind in kinds if kind.__module__.startswith(integrations.__name__)}
    found -= {cache_base.KeepsValues, cache_base.CachesValues, PostgresCalls, PostgresStoreCalls}
    assert found == {case.kind for case in CASES.values()}, "add a case to second_run_cases.py"
    classes = [kind for _, kind in inspect.getmembers(cognitive, inspect.isclass) if "Sync" not in kind.__name__]
    found |= {kind for kind in classes if "client" in inspect.signature(kind.__init__).parameters}
    assert found == {row.kind for row in ROWS.values()}, "add a row to second_run_cases.py"


# --- again


@rows()
def test_name_is_reusable_after_a_kill_at_any_point_of_a_step(rig: Rig, row: Row) -> None:
    for messages in itertools.count():
        model = Model(rig, row, f"n{messages}", TTL_S)
        model.step()
        model.step()
        rig.move_clock(0.6 * TTL_S if model.ttl else 0)
        text = model.next_text()
        killed = model.kill_during(lambda victim, text=text: victim.step(text), messages)
        model.check(model.after(text), *row.between)
        model.step()
        rig.move_clock(0.9 * TTL_S if model.ttl else 0)
        model.check()
        if not killed:
            assert messages
            return


@rows(lambda row: row.deletes)
def test_a_deleted_name_starts_clean_even_if_the_delete_was_interrupted(rig: Rig, row: Row) -> None:
    for messages in itertools.count():
        model = Model(rig, row, f"n{messages}")
        for _ in range(3):
            model.step()
        killed = model.kill_during(lambda victim: victim.delete(), messages)
        before = model.expected
        model.expected = []
        model.check(*[before] * killed)
        model.step()
        model.check()
        if not killed:
            return


# --- later


@rows(lambda row: row.expires, pause=[0.6, 0.1, 0.4, 0.99])
def test_data_expires_as_a_whole_and_its_name_starts_clean(rig: Rig, row: Row, pause: float) -> None:
    """The steps are a fraction `pause` of the TTL apart."""
    rig.writes_take_time = True
    model = Model(rig, row, "name", TTL_S)
    for to_the_end in (False, True):
        for _ in range(4):
            model.step()
            rig.move_clock(pause * TTL_S)
        rig.move_clock((0.99 - pause) * TTL_S)
        model.check()
        model.expire(to_the_end=to_the_end)
    model.step()
    model.check()


@rows(lambda row: row.expires and row.history)
def test_data_expires_as_a_whole_after_a_kill_at_any_point_of_a_step(rig: Rig, row: Row) -> None:
    rig.writes_take_time = True
    for messages in itertools.count():
        model = Model(rig, row, f"n{messages}", TTL_S)
        for _ in range(3):
            model.step(20)
        rig.move_clock(0.6 * TTL_S)
        text = model.next_text(20)
        killed = model.kill_during(lambda victim, text=text: victim.step(text), messages)
        model.check(model.after(text))
        model.expire(to_the_end=True)
        if not killed:
            return


@rows()
def test_outage_raises_or_misses_and_service_resumes_afterwards(rig: Rig, row: Row) -> None:
    """A cache misses, after the first time at once. Everything else raises an error instead of finding nothing."""
    model = Model(rig, row, "name")
    model.step()
    with rig.outage() as durations:
        if row.is_cache:
            assert model.subject.read() == []
            durations.clear()
            model.subject.step("lost")
            assert model.subject.read() == []
            assert sum(durations) < 0.1
        else:
            for call in [model.subject.read] * row.keeps + [lambda: model.subject.step("lost")]:
                with pytest.raises(Exception) as caught:  # Each framework has its own exception types.
                    call()
                assert has_cause(caught.value, DHTError), caught.value
    model.check()
    model.step()
    model.check()


def has_cause(error: BaseException | None, kind: type[BaseException]) -> bool:
    return error is not None and (isinstance(error, kind) or has_cause(error.__cause__, kind))


@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_integration_works_when_pickled_into_another_process(nodes, prefix, case) -> None:
    """It works there. If the cluster is down, a cache misses and everything else raises an error."""
    with case.kind.connect(nodes, prefix=prefix, **case.settings) as made:
        use(case, made, "a")
        reachable = pickle.dumps(made)

    def work() -> None:
        copy = pickle.loads(reachable)
        assert case.find(copy, "a") == ("text of a" if case.keeps else None)
        use(case, copy, "b")
        base.CONNECT_S = 0.05
        copy = pickle.loads(unreachable)
        with contextlib.nullcontext() if case.is_cache else pytest.raises(Exception) as caught:
            case.store(copy, "b", "text")
            assert case.find(copy, "a") is None
        assert case.is_cache or has_cause(caught.value, ConnectFailed), caught.value

    with socket.socket() as port:
        port.bind(("127.0.0.1", 0))  # Nothing listens there, and no other program can.
        client = base.SharedClient(None, f"127.0.0.1:{port.getsockname()[1]}")
        unreachable = pickle.dumps(case.kind(client, prefix=prefix, **case.settings))
        client.close()
        assert in_fork(work) == ""


@rows(lambda row: row.kind.__name__ not in CASES)
def test_a_service_refuses_to_be_pickled(client, row: Row) -> None:
    """Its client can be pickled instead."""
    with pytest.raises(InvalidRequest, match="another process"):
        pickle.dumps(getattr(cognitive, f"Sync{row.kind.__name__}")(client))


# --- larger


@rows(sizes=["small", "mixed"])
def test_a_step_costs_no_more_at_a_hundred_times_the_length(rig: Rig, row: Row, sizes: str) -> None:
    """The cost is the bytes that are sent, received and stored. Without a history, each step uses a new name."""
    model = Model(rig, row, "name", TTL_S)
    costs = []
    added = 0
    for number in range(100 * USUAL):
        before = rig.bytes
        size = row.large if sizes == "mixed" and number % 4 == 2 else 200
        model.subject.name = "name" if row.history else f"name{number}"
        model.step(size)
        costs.append(rig.bytes - before)
        added += size
    third = len(costs) // 3
    assert sum(costs[-third:]) < 1.5 * sum(costs[:third])
    assert sum(costs) < COPIES * added + len(costs) * (HEAD_BYTES if row.history else STEP_BYTES)
    assert max(costs) < COPIES * row.large + COMPACTION_BYTES
    model.check()
