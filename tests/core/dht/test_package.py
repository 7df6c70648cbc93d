"""The exports of `agi.core.dht` load on first use, and cost nothing before."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

import agi.core.dht as dht

PROGRAM = """
import sys
import agi.core.dht
assert "grpc" not in sys.modules and "asyncio" not in sys.modules
assert agi.core.dht.errors.DHTError is agi.core.dht.DHTError  # modules are there without an import of their own
from agi.core.dht import *
assert DHTClient.__module__.startswith("agi.core.dht.client")
"""


def test_every_export_resolves_and_is_listed() -> None:
    assert {*dht.__all__} <= {*dir(dht)}
    for name in dht.__all__:
        assert getattr(dht, name) is getattr(dht, name)


def test_unknown_name_raises_attribute_error() -> None:
    with pytest.raises(AttributeError, match=r"module 'agi.core.dht' has no attribute 'DHTCleint'"):
        _ = dht.DHTCleint
    with pytest.raises(ImportError, match="cannot import name 'DHTCleint'"):
        from agi.core.dht import DHTCleint  # noqa: F401  # it is not there


@pytest.mark.real_time
def test_the_package_alone_imports_neither_grpc_nor_asyncio() -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr


FROM_THE_LAB = """
import agi.core.dht.testing as testing
try:
    print(testing.run_seed.__module__)
except ImportError as error:
    print(error)
"""


@pytest.mark.real_time
@pytest.mark.parametrize(("beside", "said"), [(True, "lab.seed"), (False, "run_seed tests agi.core.dht itself")])
def test_moved_lab_modules_resolve_or_name_their_new_location(tmp_path: Path, beside: bool, said: str) -> None:
    environment = {**os.environ, "PYTHONPATH": str(Path(__file__).parents[3]) if beside else ""}
    done = subprocess.run(
        [sys.executable, "-c", FROM_THE_LAB], cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=60,
        check=True,
    )  # fmt: skip
    assert said in done.stdout
