"""Settings for all tests."""

from __future__ import annotations

import gc
import importlib.util
import os
import signal
import subprocess
import sys
from collections.abc import Generator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from temporary_home import use_temporary_home

from agi.core.dht import system
from agi.core.dht.protocol.invariants import observe_violations, violations

SYSTEMS = {"linux": ("Linux",), "posix": ("Linux", "macOS"), "root": ("Linux",)}
"""The systems on which the tests with each marker run."""
LOAD_TESTS = {
    "test_bench_peers_run",
    "test_changes_processes",
    "test_chaos",
    "test_rolling_restart",
    "test_tls_rollout",
}
"""The files whose long tests keep real nodes under as much load as the machine can generate."""

pytest.register_assert_rewrite(
    *(f"{path.parent.name}.{path.stem}" for path in Path(__file__).parent.rglob("*_support.py"))
)

if system.NAME == "macOS":  # Its TMPDIR leaves no room for the paths of Unix sockets.
    os.environ.setdefault("PYTEST_DEBUG_TEMPROOT", "/tmp")

use_temporary_home()

# Every run tries the same examples, and an example's duration depends on the machine, not on the code.
settings.register_profile("untimed", derandomize=True, deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("untimed")


def pytest_runtest_setup() -> None:
    """Makes Ctrl-C work in each test. A shell starts background jobs with SIGINT ignored, and a test that runs a
    command in this process may leave the command's handler behind."""
    signal.signal(signal.SIGINT, signal.default_int_handler)


def is_load_test(item: pytest.Item) -> bool:
    return item.path.stem in LOAD_TESTS and item.get_closest_marker("long") is not None


@pytest.hookimpl(wrapper=True, tryfirst=True)  # The wait is not part of the test's timeout.
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Lets the workers run only one load test at a time. Several would starve each other's nodes."""
    if not is_load_test(item) or system.NAME == "Windows":
        return (yield)
    import fcntl

    with Path(__file__).open("rb") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        return (yield)


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Runs a test that is marked `fresh_interpreter` in a process of its own, where no thread or file of an earlier
    test can come or go while it counts them."""
    if pyfuncitem.get_closest_marker("fresh_interpreter") is None or "IN_FRESH_INTERPRETER" in os.environ:
        return None
    command = [sys.executable, "-m", "pytest", "-p", "asyncio", "-p", "timeout", "-p", "no:cacheprovider"]
    environment = {**os.environ, "IN_FRESH_INTERPRETER": "1", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    root = pyfuncitem.config.rootpath
    run = subprocess.run([*command, pyfuncitem.nodeid], cwd=root, env=environment, capture_output=True, text=True)
    if run.returncode or "1 passed" not in run.stdout:
        pytest.fail(run.stdout + run.stderr, pytrace=False)
    return True


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Runs the longest tests first, so that no worker starts one of them last. Skips those for other systems."""
    for item in items:
        for marker, systems in SYSTEMS.items():
            if system.NAME not in systems and item.get_closest_marker(marker) is not None:
                item.add_marker(pytest.mark.skip(reason=f"needs {' or '.join(systems)}"))
        if {"end_to_end", "local_mode"} & set(item.path.parts) or item.get_closest_marker("long") is not None:
            item.add_marker("heavy")
        if "simulation" in item.path.parts and "mutant" in item.name.partition("[")[0]:
            item.add_marker("mutation")
    items.sort(key=lambda item: (item.get_closest_marker("heavy") is None, "simulation" not in item.path.parts))
    spread_load_tests(items)


def spread_load_tests(items: list[pytest.Item]) -> None:
    """Spreads the load tests among the heavy ones. In a row, they would leave all workers but one waiting."""
    load_tests = list(filter(is_load_test, items))
    items[:] = [item for item in items if not is_load_test(item)]
    heavy = sum(item.get_closest_marker("heavy") is not None for item in items)
    for number, item in enumerate(load_tests):
        items.insert(number + number * heavy // len(load_tests), item)


@settings(max_examples=1, database=None)
@given(st.none())
def first_property(_nothing: None) -> None:
    """Makes Hypothesis create its random generator now, because it cannot find the generator's owner after
    `gc.freeze`."""


def pytest_collection_finish() -> None:
    first_property()


@pytest.fixture(autouse=True)
def _no_violations(request):
    """Fails a test in which an invariant is violated, even if the code under test catches the exception."""
    found = []
    # Only the text is kept. A traceback would keep a simulation's unclosed clients alive, to warn in a later test.
    with observe_violations(lambda violation: found.append(str(violation))):
        yield
    violations.clear()  # Otherwise the nodes of later tests would report them.
    assert not found or any(map(request.node.get_closest_marker, ("violates", "mutation"))), found[0]


@pytest.fixture(autouse=True, scope="session")
def _skip_without_stemmers():
    """Skips a test once it needs PyStemmer, which has no wheel for Python 3.15."""
    with pytest.MonkeyPatch.context() as patch:
        if sys.version_info >= (3, 15) and importlib.util.find_spec("Stemmer") is None:
            patch.setattr("agi.core.dht.search.analysis._stemmer", lambda _: pytest.skip("needs PyStemmer"))
        yield


@pytest.fixture(autouse=True, scope="module")
def _frozen_heap() -> None:
    """Excludes all existing objects from garbage collection, which would otherwise pause tests for a second at a time.
    Each file does so again, because a simulation unfreezes them when it ends."""
    gc.collect()
    gc.freeze()
