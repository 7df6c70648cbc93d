"""Optuna's own storage suite, plus the cases that it does not cover."""

from __future__ import annotations

import asyncio
import contextlib
import copy
import multiprocessing
import os
import pickle
import random
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import optuna
import pytest
from cluster import press_ctrl_c
from optuna.exceptions import StorageInternalError
from optuna.storages import JournalStorage, RDBStorage, RetryFailedTrialCallback
from optuna.storages.journal._storage import JournalOperation
from optuna.testing.pytest_storages import StorageTestCase
from waiting import blocking_until

from agi.core.dht.integrations import optuna as module
from agi.core.dht.integrations.optuna import BUFFERED_OPS, DELETE_STUDY, SET_PARAM, DHTJournalBackend, DHTStorage


class TestStorage(StorageTestCase):
    @pytest.fixture
    def storage(self, nodes, prefix):
        with DHTJournalBackend.connect(nodes, prefix=prefix) as backend:
            yield JournalStorage(backend)


def journal(address, prefix):
    return JournalStorage(DHTJournalBackend.connect(address, prefix=prefix))


def test_operation_codes_match_optuna():
    waits = {"SET_TRIAL_PARAM", "SET_TRIAL_INTERMEDIATE_VALUE", "SET_TRIAL_USER_ATTR", "SET_TRIAL_SYSTEM_ATTR"}
    assert {operation.name for operation in JournalOperation if operation in BUFFERED_OPS} == waits
    assert (JournalOperation.DELETE_STUDY, JournalOperation.SET_TRIAL_PARAM) == (DELETE_STUDY, SET_PARAM)


def test_workers_of_one_study_agree(nodes, prefix):
    def work(number: int) -> tuple[JournalStorage, optuna.Study]:
        storage = journal(nodes, prefix)
        draw = random.Random(number)
        study = optuna.create_study(study_name="s", storage=storage, load_if_exists=True)
        for _ in range(12):
            trial = study.ask()
            for name in draw.sample("abcde", 3):
                trial.suggest_float(name, 0, 1)
                trial.set_user_attr(name, number)
            trial.report(0.5, step=1)
            study.tell(trial, draw.random())
        return storage, study

    with ThreadPoolExecutor(4) as pool:
        workers = list(pool.map(work, range(4)))
    fresh = optuna.load_study(study_name="s", storage=journal(nodes, prefix)).trials
    assert [trial.number for trial in fresh] == list(range(48))
    assert all(trial.state.is_finished() and len(trial.params) == 3 for trial in fresh)
    for storage, study in workers:
        assert study.trials == fresh
        storage._backend.close()


def test_one_backend_serves_several_storages(client, prefix):
    backend = DHTJournalBackend(client, prefix=prefix)
    first = optuna.create_study(study_name="s", storage=JournalStorage(backend))
    later = []

    def objective(trial):
        trial.suggest_float("x", 0, 1)  # Still buffered when the second storage is created.
        later.append(optuna.load_study(study_name="s", storage=JournalStorage(backend)))
        later[0].ask().suggest_float("x", 0, 1)
        return 1.0

    first.optimize(objective, n_trials=1)
    later[0].tell(1, 2.0)
    assert first.trials == later[0].trials
    assert [trial.value for trial in first.trials] == [1.0, 2.0]


def test_parameter_soon_becomes_visible_to_other_workers(nodes, prefix):
    study = optuna.create_study(study_name="s", storage=journal(nodes, prefix))
    other = optuna.load_study(study_name="s", storage=journal(nodes, prefix))

    def objective(trial):
        trial.suggest_float("x", 0, 1)
        blocking_until(lambda: other.trials[0].params, "the other worker sees the parameter")
        return 1.0

    study.optimize(objective, n_trials=1)


@pytest.fixture
def studies(nodes, prefix, monkeypatch):
    """Two workers of one study, whose buffers and polls never time out."""
    monkeypatch.setattr(module, "DELAY_S", 600)
    monkeypatch.setattr(module, "FRESH_S", 600)
    return [optuna.create_study(study_name="s", storage=journal(nodes, prefix), load_if_exists=True) for _ in range(2)]


def test_another_worker_can_tell_the_result_at_once(studies):
    asker, teller = studies
    for _ in range(3):
        trial = asker.ask()
        x = trial.suggest_float("x", 0, 1)
        trial.set_user_attr("note", "kept")
        teller.tell(trial.number, x)
    assert [(each.params, each.user_attrs) for each in teller.trials] == [
        ({"x": each.value}, {"note": "kept"}) for each in asker.trials
    ]


@pytest.mark.parametrize("duplicate", [copy.deepcopy, lambda study: pickle.loads(pickle.dumps(study))])
def test_optimize_buffers_only_its_own_trial_and_flushes_for_a_copy(studies, duplicate):
    study, other = studies
    copies = []

    def objective(trial):
        study.ask().suggest_float("asked", 0, 1)
        trial.suggest_float("x", 0, 1)
        assert [[*each.params] for each in other.trials] == [[], ["asked"]]
        copies.append(duplicate(study))
        assert [*copies[0].trials[0].params] == ["x"]
        copies[0].ask().suggest_float("copied", 0, 1)
        return trial.suggest_float("y", 0, 1)

    study.optimize(objective, n_trials=1)
    assert study.trials == copies[0].trials == other.trials
    assert [[*each.params] for each in other.trials] == [["x", "y"], ["asked"], ["copied"]]


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_workers_forked_during_a_trial(studies):
    study, other = studies
    context = multiprocessing.get_context("fork")
    ids = context.SimpleQueue()

    def work(trial):
        ids.put(study._storage.create_new_trial(study._study_id))
        if len(study.trials) == 3:
            trial.set_user_attr("forked", True)
        os._exit(0)  # Like a pool's worker, it does not flush before the trial ends.

    def objective(trial):
        x = trial.suggest_float("x", 0, 1)
        for _ in range(2):
            worker = context.Process(target=work, args=(trial,))
            worker.start()
            worker.join(60)
            assert worker.exitcode == 0
            assert ids.get() == len(other.trials) - 1
        return x

    study.optimize(objective, n_trials=1)
    assert other.trials[0].user_attrs == {"forked": True}


ASK = """
import multiprocessing, os, sys
import optuna
from optuna.storages import JournalStorage, RDBStorage, RetryFailedTrialCallback
from agi.core.dht.integrations.optuna import DHTJournalBackend

def ask():
    storage = JournalStorage(DHTJournalBackend.connect(*sys.argv[1:2], prefix=sys.argv[2]))
    study = optuna.create_study(study_name="s", storage=storage, load_if_exists=True)
    study.optimize(lambda trial: trial.set_user_attr("process", os.getpid()) or sys.exit(), n_trials=1)

if __name__ == "__main__":
    worker = multiprocessing.get_context("fork").Process(target=ask)
    worker.start()
    worker.join()
    ask()
"""


def test_data_is_stored_even_if_nothing_is_closed(nodes, prefix):
    """This includes its forked workers."""
    subprocess.run([sys.executable, "-c", ASK, nodes, prefix], check=True, timeout=60)
    trials = optuna.load_study(study_name="s", storage=journal(nodes, prefix)).trials
    assert len({trial.user_attrs["process"] for trial in trials}) == 2


def test_snapshot_shortens_the_journal_replay(client, prefix, monkeypatch):
    backend = DHTJournalBackend(client, prefix=prefix)
    study = optuna.create_study(study_name="s", storage=JournalStorage(backend))
    study.optimize(lambda trial: trial.suggest_float("x", 0, 1), n_trials=105)
    numbers = []
    monkeypatch.setattr(DHTJournalBackend, "_since", lambda self, number: numbers.append(number) or [])
    JournalStorage(DHTJournalBackend(client, prefix=prefix))
    assert numbers[0] > 200
    monkeypatch.undo()
    assert (
        optuna.load_study(study_name="s", storage=JournalStorage(DHTJournalBackend(client, prefix=prefix))).trials
        == study.trials
    )
    client.delete(f"{prefix}journal")
    assert not JournalStorage(DHTJournalBackend(client, prefix=prefix)).get_all_studies()


def test_errors_use_the_optuna_exception_types(nodes, prefix):
    backend = DHTJournalBackend.connect(nodes, prefix=prefix)
    study = optuna.create_study(storage=JournalStorage(backend))
    study.set_user_attr("model", "x" * 3_000_000)
    assert len(study.user_attrs["model"]) == 3_000_000
    backend.close()
    with pytest.raises(StorageInternalError, match="cannot be used"):
        study.set_user_attr("model", "y")


def test_a_diverged_storage_saves_no_snapshot(nodes, prefix, monkeypatch):
    """Its attribute reached the journal too late to apply, so its state differs from what others replay."""
    monkeypatch.setattr(module, "DELAY_S", 600)
    monkeypatch.setattr(module, "FRESH_S", 0)
    storages = [journal(nodes, prefix) for _ in range(2)]
    first, second = [optuna.create_study(study_name="s", storage=each, load_if_exists=True) for each in storages]
    storages[0]._backend.save_snapshot(b"first")

    def objective(trial):
        trial.set_user_attr("note", "late")
        second.tell(trial.number, 1.0)
        first.ask()
        raise KeyboardInterrupt

    with contextlib.suppress(KeyboardInterrupt, ValueError):
        first.optimize(objective, n_trials=1)
    storages[0]._backend.save_snapshot(b"second, and larger")
    assert storages[1]._backend.load_snapshot() == b"first"
    late, _ = optuna.load_study(study_name="s", storage=journal(nodes, prefix)).trials
    assert (late.value, late.user_attrs) == (1.0, {})


def test_trial_numbers_are_correct_under_concurrent_creation(nodes, prefix, monkeypatch):
    monkeypatch.setattr(module, "FRESH_S", 600)
    studies = [
        optuna.create_study(study_name="s", storage=journal(nodes, prefix), load_if_exists=True) for _ in range(2)
    ]
    assert [studies[number % 2].ask().number for number in range(6)] == list(range(6))


def test_deleted_journal_raises(client, prefix):
    """Its lines would make no sense in a new one."""

    def study():
        storage = JournalStorage(DHTJournalBackend(client, prefix=prefix))
        return optuna.create_study(study_name="s", storage=storage, load_if_exists=True)

    notebook = study()
    notebook.optimize(lambda trial: trial.suggest_float("x", 0, 1), n_trials=3)
    client.delete_prefix(prefix)
    for begun_again in (False, True):
        if begun_again:
            study().optimize(lambda trial: trial.suggest_float("x", 0, 1), n_trials=9)
        for use in (notebook.ask, lambda: notebook.trials):
            with pytest.raises(StorageInternalError, match="deleted, with its studies"):
                use()
    assert len(study().trials) == 9


def test_threads_can_create_a_journal_concurrently(client, prefix):
    """Some read the journal before its first line is stored, and learn its id from the others."""
    for turn in range(8):
        backend = DHTJournalBackend(client, prefix=f"{turn}{prefix}")

        def begin(number: int, backend: DHTJournalBackend = backend) -> None:
            study = optuna.create_study(study_name="s", storage=JournalStorage(backend), load_if_exists=True)
            study.set_user_attr(f"n{number}", number)

        with ThreadPoolExecutor(16) as pool:
            [*pool.map(begin, range(32))]
        attributes = optuna.load_study(study_name="s", storage=JournalStorage(backend)).user_attrs
        assert attributes == {f"n{number}": number for number in range(32)}


def test_total_snapshot_cost_is_linear_in_the_last_snapshot(client, prefix):
    backend = DHTJournalBackend(client, prefix=prefix)
    stored = set()
    optuna.create_study(storage=JournalStorage(backend))
    for size in range(100, 10_001, 100):
        backend.save_snapshot(bytes(size))
        stored.add(len(client.get(f"{prefix}snapshot")))
    assert max(stored) >= 8000
    assert sum(stored) < 5 * 10_000


PREEMPTED = """
import os, sys, time
import optuna
from agi.core.dht.integrations.optuna import DHTJournalBackend, DHTStorage

def objective(trial):
    trial.suggest_float("x", 0, 1)
    print(flush=True)
    time.sleep(600)

where, prefix = sys.argv[1:]
if where.startswith("sqlite"):
    storage = optuna.storages.RDBStorage(where, heartbeat_interval=1, grace_period=5)
else:
    storage = DHTStorage(DHTJournalBackend.connect(where, prefix=prefix), heartbeat_interval=1, grace_period=5)
optuna.load_study(study_name="s", storage=storage).optimize(objective, n_trials=1)
"""


def test_a_storage_without_heartbeats_runs_trials(client, prefix):
    storage = DHTStorage(DHTJournalBackend(client, prefix=prefix), heartbeat_interval=None)
    study = optuna.create_study(storage=storage)
    study.optimize(lambda trial: trial.suggest_float("x", 0, 1), n_trials=2)
    assert storage.get_heartbeat_interval() is None
    assert [trial.system_attrs for trial in study.trials] == [{}, {}]


def test_importing_an_integration_patches_no_framework():
    program = """
import joblib.memory, optuna.study._optimize
state = lambda: [dict(vars(each)) for each in (joblib.memory.MemorizedFunc, optuna.study._optimize)]
before = state()
import agi.core.dht.integrations.joblib, agi.core.dht.integrations.optuna
assert state() == before
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("peer", [False, True], ids=["dht", "sqlite"])
def test_a_preempted_trial_is_failed_and_retried_as_with_a_database(nodes, prefix, tmp_path, peer):
    where = f"sqlite:///{tmp_path}/studies" if peer else nodes if isinstance(nodes, str) else ",".join(nodes)
    options = {
        "heartbeat_interval": 1,
        "grace_period": 5,
        "failed_trial_callback": RetryFailedTrialCallback(max_retry=1),
    }
    storage = (
        RDBStorage(where, **options) if peer else DHTStorage(DHTJournalBackend.connect(where, prefix=prefix), **options)
    )
    study = optuna.create_study(study_name="s", storage=storage)
    study.ask()  # It has no heartbeat, so it is never stale.

    def states():
        optuna.storages.fail_stale_trials(study)
        return [trial.state.name for trial in study.trials]

    with subprocess.Popen([sys.executable, "-c", PREEMPTED, where, prefix], stdout=subprocess.PIPE) as worker:
        try:
            worker.stdout.readline()
            threading.Event().wait(6)
            assert states() == ["RUNNING", "RUNNING"]
        finally:
            worker.kill()
    blocking_until(lambda: states() == ["RUNNING", "FAIL", "WAITING"], "the trial is retried", every_s=0.2)
    study = pickle.loads(pickle.dumps(study))
    study.optimize(lambda trial: trial.suggest_float("x", 0, 1), n_trials=1)
    _, failed, retried = study.trials
    assert retried.value == failed.params["x"]
    assert RetryFailedTrialCallback.retried_trial_number(retried) == 1


@pytest.mark.parametrize("is_shared", [False, True])
def test_a_storage_keeps_its_position_while_another_one_reads(is_shared, client, prefix, monkeypatch):
    backend = DHTJournalBackend(client, prefix=prefix)
    behind = JournalStorage(backend)
    ahead = JournalStorage(backend if is_shared else DHTJournalBackend(client, prefix=prefix))
    optuna.create_study(storage=ahead)

    def switch_threads():
        monkeypatch.undo()
        ahead.get_all_studies()
        return 0.0

    monkeypatch.setattr(module, "time", mock.Mock(monotonic=switch_threads))
    assert len(behind.get_all_studies()) == 1


@pytest.mark.parametrize("is_buffered", [False, True])
def test_a_study_continues_after_ctrl_c_during_a_write(is_buffered, studies, monkeypatch):
    study, _ = studies
    client = study._storage._backend._dht

    async def interrupted(*arguments, **named):
        monkeypatch.undo()
        stored = await client.update(*arguments, **named)
        press_ctrl_c()
        await asyncio.sleep(0.2)
        return stored

    def objective(trial):
        monkeypatch.setattr(client, "update", interrupted)
        return trial.suggest_float("x", 0, 1) if is_buffered else 1

    with pytest.raises((KeyboardInterrupt, UnboundLocalError)):  # Optuna's own cleanup raises the latter.
        study.optimize(objective, n_trials=1)
    study.optimize(lambda trial: trial.suggest_float("x", 0, 1), n_trials=1)
    assert [trial.state.name for trial in study.trials] == ["COMPLETE"] * 2


@pytest.mark.parametrize("call", ["ask", "tell"])
def test_ctrl_c_cancels_a_call_that_waits_for_the_cluster(call, studies, monkeypatch):
    study, _ = studies
    client = study._storage._backend._dht
    trial = study.ask()

    async def interrupted(*arguments, **named):
        monkeypatch.undo()
        press_ctrl_c()
        await asyncio.sleep(2)
        return await client.update(*arguments, **named)

    monkeypatch.setattr(client, "update", interrupted)
    with pytest.raises(KeyboardInterrupt):
        study.ask() if call == "ask" else study.tell(trial, 1)
    study.tell(trial, 2)
    assert [each.value for each in study.trials] == [2]
