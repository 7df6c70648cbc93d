"""All integrations handle the common failures and edge cases in the same way."""

from __future__ import annotations

import copy
import os
import pickle
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from common_failures_support import in_fork, use
from integration_cases import CASES, Case

from agi.core.dht import ClientClosed, SyncDHTClient
from agi.core.dht.local import LocalCluster

LARGE = "x" * (9 << 20)
OTHER = """
import pickle, sys
from pathlib import Path
from integration_cases import CASES
copies = pickle.loads(Path(sys.argv[1]).read_bytes()) + pickle.loads(Path(sys.argv[1]).read_bytes())
for copy in copies:
    for name, case in CASES.items():
        case.store(copy[name], "b", "left")
print(len({id(made._dht) for copy in copies for made in copy.values()}), "client")
"""


@pytest.fixture(params=CASES)
def case(request) -> Case:
    return CASES[request.param]


@pytest.fixture
def integration(case, nodes, prefix):
    with case.kind.connect(nodes, prefix=prefix, **case.settings) as made:
        yield made


def refused(case: Case, call) -> str:
    """Returns the error of an integration without a client. A cache raises none, so that the application continues."""
    if case.is_cache:
        assert call() is None
        return ""
    with pytest.raises(Exception) as caught:  # Each framework has its own exception types.
        call()
    error: BaseException | None = caught.value
    while error is not None and not isinstance(error, ClientClosed):
        error = error.__cause__
    assert error is not None, caught.value
    return str(error)


def test_integration_works_in_a_forked_worker(case, integration) -> None:
    use(case, integration, "a")
    assert in_fork(lambda: use(case, integration, "b")) == ""
    use(case, integration, "c")
    assert case.find(integration, "b") == ("text of b" if case.keeps else None)


def test_forked_worker_can_use_a_client_owned_by_the_application(case, nodes, prefix) -> None:
    with SyncDHTClient() as client:
        client.connect(nodes)
        integration = case.kind(client, prefix=prefix, **case.settings)
        use(case, integration, "a")
        assert in_fork(lambda: use(case, integration, "b")) == ""
        use(case, integration, "c")
        assert case.find(integration, "b") == ("text of b" if case.keeps else None)


def test_call_after_close_raises_except_in_caches(case, integration) -> None:
    use(case, integration, "a")
    integration.close()
    integration.close()
    assert case.is_cache or "closed" in refused(case, lambda: case.store(integration, "b", "text"))


@pytest.mark.parametrize("copied", [copy.copy, copy.deepcopy, lambda made: pickle.loads(pickle.dumps(made))])
def test_a_copy_uses_the_same_client(case, integration, copied) -> None:
    use(case, integration, "a")
    threads = threading.active_count()
    with copied(integration) as other:
        use(case, other, "b")
        assert other._dht is integration._dht
        assert threading.active_count() <= threads + 1  # One may be asyncio's own.
    use(case, integration, "c")


def test_large_value_round_trips(case, integration) -> None:
    case.store(integration, "a", LARGE)
    assert case.find(integration, "a") == (LARGE if case.keeps else None)


def test_concurrent_writes_are_all_stored(case, integration) -> None:
    with ThreadPoolExecutor(24) as pool:
        [*pool.map(lambda number: case.store(integration, f"n{number}", str(number)), range(96))]
    found = [case.find(integration, f"n{number}") for number in range(0, 96, 5)]
    assert found == [str(number) if case.keeps else None for number in range(0, 96, 5)]


# Importing all frameworks takes seconds, so these tests share one subprocess for all integrations.


def test_unclosed_copies_in_another_process_lose_no_data(nodes, prefix, tmp_path) -> None:
    """Every task carries a new copy. The process closes none of them, and loses no data."""
    made = {name: case.kind.connect(nodes, prefix=f"{prefix}{name}", **case.settings) for name, case in CASES.items()}
    (tmp_path / "copies").write_bytes(pickle.dumps([made, made]))
    for name, case in CASES.items():
        use(case, made[name], "a")
    done = subprocess.run(
        [sys.executable, "-c", OTHER, tmp_path / "copies"],
        env={**os.environ, "PYTHONPATH": os.pathsep.join([str(Path(__file__).parent), *sys.path])},
        capture_output=True, text=True, timeout=110, check=False,
    )  # fmt: skip
    assert (done.returncode, done.stdout) == (0, "1 client\n"), done.stderr
    for name, case in CASES.items():
        with made[name]:
            assert case.find(made[name], "b") == ("left" if case.keeps else None), name


@pytest.mark.timeout(300)
def test_integration_survives_two_of_three_nodes_being_down_for_15_seconds(tmp_path) -> None:
    """Running applications continue and keep their data. Caches do not wait."""
    with LocalCluster(3, tmp_path) as cluster:
        made = {
            name: case.kind.connect(cluster.addresses, prefix=f"{name}:", **case.settings)
            for name, case in CASES.items()
        }
        ended = threading.Event()
        begun = threading.Barrier(len(CASES) + 1)

        def work(name: str) -> int:
            case = CASES[name]
            turns = 0
            use(case, made[name], "first")
            begun.wait(60)
            while not ended.wait(0.3):
                case.store(made[name], f"n{turns}", "text")
                found = case.find(made[name], f"n{turns}")
                assert found == "text" or case.is_cache or not case.keeps, (name, turns, found)
                turns += 1
            return turns

        with ThreadPoolExecutor(len(CASES)) as pool:
            works = {name: pool.submit(work, name) for name in CASES}
            begun.wait(60)
            for number in (0, 1):
                cluster.kill(number)
            ended.wait(15)
            for number in (0, 1):
                cluster.start_node(number)
            ended.wait(10)
            ended.set()
            assert all(each.result(60) for each in works.values())
        for name, case in CASES.items():
            assert case.find(made[name], "first") == ("text of first" if case.keeps else None), name
            made[name].close()
