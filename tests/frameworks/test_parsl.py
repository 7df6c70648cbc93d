"""Parsl runs share results, and cache errors never fail a run."""

from __future__ import annotations

import os
import pickle
import subprocess
import sys

import pytest
from parsl.dataflow.memoization import make_hash

from agi.core.dht.integrations.parsl import DHTMemoizer

PROGRAM = """
import sys
import parsl
from parsl import Config, python_app
from parsl.executors.threads import ThreadPoolExecutor
from agi.core.dht.integrations.parsl import DHTMemoizer

@python_app(cache=True)
def repeat(text):
    print("ran", flush=True)
    return text * 10_000_000

memoizer = DHTMemoizer.connect(sys.argv[1], prefix=sys.argv[2])
config = Config(executors=[ThreadPoolExecutor(max_threads=2)], memoizer=memoizer, run_dir=sys.argv[3], usage_tracking=0)
with parsl.load(config):
    print([len(each.result()) for each in [repeat(text) for text in "abc"]])
"""


def test_a_second_run_recomputes_nothing(nodes, prefix, tmp_path):
    """The values have 10 MB."""
    (tmp_path / "program.py").write_text(PROGRAM)
    command = [sys.executable, tmp_path / "program.py", nodes, prefix, tmp_path / "runs"]
    first, second = [
        subprocess.run(command, capture_output=True, text=True, timeout=100, check=True).stdout for _ in range(2)
    ]
    assert (first.count("ran"), second) == (3, "[10000000, 10000000, 10000000]\n")


def double(number):
    return 2 * number


@pytest.fixture
def task():
    return {"memoize": True, "ignore_for_cache": [], "kwargs": {}, "args": (1,), "func": double, "func_name": "double"}


def test_an_unreadable_result_is_recomputed(client, prefix, task, caplog):
    memoizer = DHTMemoizer(client, prefix=prefix)
    assert memoizer.check_memo(task) is None
    memoizer.update_memo_result(task, "result")
    assert memoizer.check_memo(task).result() == "result"
    client.put(prefix + task["hashsum"], b"broken")
    assert memoizer.check_memo(task) is None
    memoizer.update_memo_result(task, (each for each in "a"))
    assert "cannot be read" in caplog.text
    assert "was not stored" in caplog.text
    memoizer.update_memo_exception(task, ValueError())
    assert memoizer.check_memo({**task, "memoize": False}) is None


def test_apps_run_without_the_cluster(nodes, task, caplog):
    memoizer = DHTMemoizer.connect(nodes)
    memoizer.close()
    assert memoizer.check_memo(task) is None
    memoizer.update_memo_result(task, 1)
    assert "cannot be read" in caplog.text
    assert "was not stored" in caplog.text


def named_double(source):
    """Returns a function with the same name and module, as another application might define it."""
    scope = {"__name__": "__main__"}
    exec(source, scope)
    return scope["double"]


def test_apps_with_the_same_name_do_not_share_results(client, prefix, task):
    """Nor do apps whose arguments are different functions with the same name."""
    mine = named_double("def double(n): return 2 * n")
    theirs = named_double("def double(n): return n + n")
    for prefixed in ({"prefix": prefix}, {}):
        memoizer = DHTMemoizer(client, **prefixed)
        ada = {**task, "func": mine, "args": (prefix,)}
        memoizer.check_memo(ada)
        memoizer.update_memo_result(ada, "ada's")
        assert memoizer.check_memo({**ada}).result() == "ada's"
        assert memoizer.check_memo({**ada, "func": theirs}) is None
        for call in ({"args": ([theirs], prefix)}, {"kwargs": {"call": theirs}}):
            apply = {**task, **call}
            memoizer.check_memo(apply)
            memoizer.update_memo_result(apply, "theirs")
            assert memoizer.check_memo({**apply}).result() == "theirs"
            call = {"args": ([mine], prefix)} if "args" in call else {"kwargs": {"call": mine}}
            assert memoizer.check_memo({**apply, **call}) is None


def test_results_without_a_code_fingerprint_are_ignored(client, prefix, task):
    """Versions before 0.7.0 identified an app by its name alone."""
    task["args"] = (prefix,)
    for start in (prefix, DHTMemoizer.default_prefix):
        client.put(start + make_hash(task), pickle.dumps("old"), ttl_seconds=60)
        assert DHTMemoizer(client, prefix=start).check_memo(task) is None


def test_results_are_keyed_by_constants_too(client, prefix, task, caplog):
    app = named_double("SCALE, SEEN = 2, {}\ndef double(n): return SEEN.setdefault(n, SCALE * n)")
    memoizer = DHTMemoizer(client, prefix=prefix)
    scope = app.__globals__

    def run(meanwhile=None):
        scope["SEEN"].clear()
        record = {**task, "func": app}
        found = memoizer.check_memo(record)
        if found is None:
            scope.update(meanwhile or {})
            memoizer.update_memo_result(record, app(1))
        return found and found.result()

    assert [run(), run()] == [None, 2]
    scope["SCALE"] = 3
    assert run(meanwhile={"SCALE": 4}) is None
    assert "changed after it was submitted" in caplog.text
    scope["SCALE"] = 3
    assert [run(), run()] == [None, 3]


def test_a_hit_does_not_renew_the_ttl(client, prefix, task):
    memoizer = DHTMemoizer(client, prefix=prefix, ttl_seconds=600)
    versions = set()
    for _ in range(2):
        memoizer.check_memo(task)
        memoizer.update_memo_result(task, 2)  # As Parsl does, also after a hit.
        versions.add(client.get_entry(prefix + task["hashsum"]).version)
    assert len(versions) == 1


def test_parameter_names_count_for_an_app_with_keyword_arguments(client, prefix, task):
    memoizer = DHTMemoizer(client, prefix=prefix)
    task = {**task, "args": (), "kwargs": {"a": 5, "b": 1}}
    for app in (lambda a, b: a - b, lambda b, a: b - a):
        task["func"] = app
        assert memoizer.check_memo(task) is None
        memoizer.update_memo_result(task, app(**task["kwargs"]))


@pytest.mark.parametrize("nested", [False, True])
def test_functions_of_one_name_stay_with_their_keys(client, prefix, task, nested):
    memoizer = DHTMemoizer(client, prefix=prefix)
    functions = (lambda: 1, lambda: 2)

    def hashed(keys):
        named = dict(zip(keys, functions, strict=True))
        each = task | {"kwargs": {"steps": named} if nested else named}
        memoizer.check_memo(each)
        return each["hashsum"]

    assert hashed("ab") == hashed("ab") != hashed("ba")


SCHEMA = """
import dataclasses, enum, typing, typing_extensions, msgspec, pydantic
from pydantic import AfterValidator, AliasPath, BaseModel, Field
T = typing.TypeVar("T")
class Kind(enum.Flag):
    A, B = 1, 2
@dataclasses.dataclass
class Plain:
    n: int = 0
class Row(typing_extensions.TypedDict):
    n: "int"
class Box(BaseModel, typing.Generic[T]):
    item: T
class Order(BaseModel, str_to_lower=False):
    "An order."
    price: float = Field(1, description="in dollars", serialization_alias="cost", exclude=False, gt=0)
    tags: set[str] = Field({"a", "b", "c"}, validation_alias=AliasPath("all", 0))
    code: typing.Annotated[str, AfterValidator(lambda text: text[:3]), Field(pattern="x")] = "x"
    parts: list["Order"] = []
    more: tuple[Box[int], Row, Plain, Kind] | None = None
    @pydantic.field_validator("price", mode="after")
    @classmethod
    def check(cls, value): return value
def process():
    order = Order()
    order.price = 2
    return Order.model_json_schema(), pickle.dumps(order), msgspec.convert({"n": 1}, Plain)
"""
EDITS = {
    "lower=False": "lower=True",
    "An order": "A bill",
    "dollars": "cents",
    "cost": "fee",
    "exclude=False": "exclude=True",
    "gt=0": "gt=-1",
    '"all", 0': '"all", 1',
    "[:3]": "[:4]",
    'pattern="x"': 'pattern="y"',
    "Box[int]": "Box[str]",
    'n: "int"': 'n: "str"',
    '"after"': '"before"',
}
HASHES = f"""
import pickle
from agi.core.dht.integrations.fingerprint import fingerprint, fingerprint_of_helpers
def show(): print(fingerprint(process), fingerprint_of_helpers(process))
exec({SCHEMA!r}); show(); process(); show()
for old, new in [("", ""), *{EDITS!r}.items()]:
    exec({SCHEMA!r}.replace(old, new)); show()
"""


def test_the_fingerprint_of_a_schema_changes_with_every_edit_and_nothing_else():
    first, second = [
        subprocess.check_output([sys.executable, "-c", HASHES], env=os.environ | {"PYTHONHASHSEED": seed}, timeout=100)
        for seed in "12"
    ]
    assert first == second
    for unused, used, again, *edited in first.split()[::2], first.split()[1::2]:
        assert unused == used == again
        assert len(edited) == len(EDITS)
        assert [edit for edit, each in zip(EDITS, edited, strict=True) if each == used] == []
