"""joblib.Memory results are shared between processes, and cache errors never fail a computation."""

from __future__ import annotations

import ntpath
import posixpath
import subprocess
import sys
import types

import numpy
import pydantic
import pytest
from joblib import Memory
from joblib.memory import JobLibCollisionWarning

from agi.core.dht import InvalidRequest, SyncDHTClient, Unavailable
from agi.core.dht.integrations import joblib as module

PROGRAM = """
import sys
import numpy
from joblib import Memory, Parallel, delayed
from agi.core.dht.integrations.joblib import register

register(sys.argv[1], prefix=sys.argv[2])
memory = Memory("results", backend="dht", verbose=0)

SIZE = 1_500_000

@memory.cache
def fill(number):
    print("ran", flush=True)
    return numpy.full(SIZE, number)

if __name__ == "__main__":
    print([int(each[-1]) for each in Parallel(n_jobs=2)(delayed(fill)(number) for number in range(4))])
"""


def test_a_second_process_recomputes_nothing(nodes, prefix, tmp_path):
    """The values are 12 MB, and joblib's worker processes are involved."""
    (tmp_path / "program.py").write_text(PROGRAM)
    command = [sys.executable, tmp_path / "program.py", nodes, prefix]
    first, second = [
        subprocess.run(command, capture_output=True, text=True, timeout=100, check=True).stdout for _ in range(2)
    ]
    assert (first.count("ran"), second) == (4, "[0, 1, 2, 3]\n")


def test_no_option_is_silently_ignored(client, prefix):
    module.register(client, prefix=prefix)
    with pytest.raises(InvalidRequest, match="ttl_seconds"):
        Memory("results", backend="dht", backend_options={"ttl_seconds": 60})
    with pytest.warns(module.CacheWarning, match="mmap_mode"):
        Memory("results", backend="dht", mmap_mode="r")


@pytest.fixture
def square(client, prefix):
    module.register(client, prefix=prefix)

    def square(number):
        square.ran.append(number)
        return number**2

    square.ran = []
    cached = Memory("results", backend="dht", verbose=0).cache(square)
    cached.ran = square.ran
    return cached


def test_an_unreadable_result_is_recomputed(square, client, prefix, caplog):
    assert [square(2), square(2)] == [4, 4]
    (result,) = [entry.key for entry in client.iterate(prefix) if entry.key.endswith("output.pkl")]
    client.put(result, b"broken")
    assert [square(2), square(2)] == [4, 4]
    assert square.ran == [2, 2]
    assert "Exception while loading results" in caplog.text


def test_results_can_be_cleared(square):
    square(2), square(3)
    square.clear(warn=False)
    assert (square(2), square.ran) == (4, [2, 3, 2])
    kept = square.call_and_shelve(5)
    assert kept.get() == 25
    kept.clear()
    with pytest.raises(KeyError):
        kept.get()


def test_unstorable_result_warns_and_is_still_returned(client, prefix):
    module.register(client, prefix=prefix)
    with pytest.warns(module.CacheWarning, match="a result was not stored"):
        assert Memory("results", backend="dht", verbose=0).cache(lambda: (each for each in "a"))()
    assert not [entry for entry in client.iterate(prefix) if entry.key.endswith("output.pkl")]


def test_functions_run_without_the_cluster(nodes, prefix):
    with SyncDHTClient() as client:
        client.connect(nodes)
        module.register(client, prefix=prefix)
        memory = Memory("results", backend="dht", verbose=0)
    with pytest.warns(module.CacheWarning):
        assert memory.cache(numpy.square)(3) == 9


def test_reduce_size_is_refused(square):
    with pytest.raises(NotImplementedError, match="ttl_seconds"):
        Memory("results", backend="dht", verbose=0).reduce_size(bytes_limit="1M")


SHARING = """
import sys
from joblib import Memory
from agi.core.dht.integrations.joblib import register
from tools import process

register(sys.argv[1], prefix=sys.argv[2])
process = Memory("results", backend="dht", verbose=0).cache(process)
for line in sys.stdin:
    print(process(int(line)), flush=True)
"""


def test_functions_with_the_same_name_do_not_share_results(nodes, prefix, tmp_path):
    """Each application has checked the source before the other stores its own."""
    programs = {}
    for name, code in {"ada": "number * 2", "grace": "number + 100"}.items():
        (tmp_path / name).mkdir()
        (tmp_path / name / "program.py").write_text(SHARING)
        (tmp_path / name / "tools.py").write_text(f"def process(number):\n    return {code}\n")
        programs[name] = subprocess.Popen(
            [sys.executable, tmp_path / name / "program.py", nodes, prefix],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def asked(name, number):
        print(number, file=programs[name].stdin, flush=True)
        return int(programs[name].stdout.readline())

    assert [asked("ada", 1), asked("grace", 1), asked("grace", 2), asked("ada", 2)] == [2, 101, 102, 4]
    for program in programs.values():
        program.communicate(timeout=60)


def test_results_are_keyed_by_helpers_and_constants_too(client, prefix):
    module.register(client, prefix=prefix)
    memory = Memory("results", backend="dht", verbose=0)
    ran = {"count": 0}

    def cached(helper, scale):
        def process(number):
            ran["count"] += 1
            return scale * helper(number)

        return memory.cache(process)

    versions = [cached(lambda n: n + 1, 1), cached(lambda n: n + 2, 1), cached(lambda n: n + 1, 10)]
    assert [each(1) for each in versions * 2] == [2, 3, 20] * 2
    assert ran == {"count": 3}


def test_function_argument_is_keyed_by_its_code(client, prefix, monkeypatch):
    module.register(client, prefix=prefix)
    apply = Memory("results", backend="dht", verbose=0).cache(call)
    assert apply(step) == 1
    monkeypatch.setattr(step, "__code__", (lambda: 2).__code__)
    assert apply(step) == 2


def call(function):
    return function()


def step():
    return 1


def test_same_named_functions_in_one_process_do_not_share_results(client, prefix):
    module.register(client, prefix=prefix)
    memory = Memory("results", backend="dht", verbose=0)

    @memory.cache
    def process():
        return "first"

    first = process

    @memory.cache
    def process():
        return "second"

    with pytest.warns(JobLibCollisionWarning):
        assert [first(), process(), first()] == ["first", "second", "first"]


def test_results_of_earlier_versions_are_found(square, client, prefix):
    assert square(2) == 4
    for entry in client.iterate(prefix):
        if not entry.key.endswith("func_code.py"):
            call, _, name = entry.key.rpartition("/")
            client.put(f"{call.rpartition('/')[0]}/{name}", entry.value)
            client.delete(entry.key)
    assert (square(2), square.ran) == (4, [2])


def test_only_an_explicit_clear_raises_if_nothing_can_be_deleted(square, monkeypatch):
    def refuse(*_):
        raise Unavailable("no quorum")

    assert square(2) == 4
    monkeypatch.setattr(module.Results, "delete", refuse)
    square.cache_validation_callback = lambda _: False
    with pytest.warns(module.CacheWarning, match="was not deleted: no quorum"):
        assert square(2) == 4
    with pytest.raises(Unavailable):
        square.clear(warn=False)


def test_a_changed_default_of_a_pydantic_model_is_a_change(client, prefix):
    module.register(client, prefix=prefix)

    def rate_with(default):
        class Settings(pydantic.BaseModel):
            rates: list[float] = [default]

        def rate():
            return Settings().rates[0]

        cached = Memory("results", backend="dht", verbose=0).cache(rate)
        return cached.check_call_in_cache(), cached()

    assert [*map(rate_with, (0.1, 0.5, 0.1))] == [(False, 0.1), (False, 0.5), (True, 0.1)]


@pytest.mark.parametrize("path", [posixpath, ntpath])
def test_results_are_found_and_cleared_with_either_separator(path, request, client, prefix, monkeypatch):
    for name in ("joblib.memory", "joblib._store_backends", module.__name__):
        monkeypatch.setattr(f"{name}.os", types.SimpleNamespace(path=path, sep=path.sep))
    square = request.getfixturevalue("square")
    assert (square(2), square(2), square.ran) == (4, 4, [2])
    square.call_and_shelve(2).clear()
    assert (square(2), square.ran) == (4, [2, 2])
    square.clear(warn=False)
    assert [key.rpartition("/")[2] for key in client.iterate_keys(prefix)] == [module.CODE]
