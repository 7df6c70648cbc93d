"""The exports of `agi.core.dht` load on first use, and cost nothing before."""

from __future__ import annotations

import subprocess
import sys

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
