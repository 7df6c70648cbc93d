"""The examples in the docstrings are true."""

import doctest
import importlib
from pathlib import Path

import pytest

import agi.core.dht

ROOT = Path(agi.core.dht.__file__).parent
MODULES = [
    ".".join(("agi.core.dht", *path.relative_to(ROOT).with_suffix("").parts)).removesuffix(".__init__")
    for path in sorted(ROOT.rglob("*.py"))
    if ">>> " in path.read_text("utf-8")
]


@pytest.mark.parametrize("name", MODULES)
def test_examples(name):
    try:
        module = importlib.import_module(name)
    except ImportError as error:
        pytest.skip(f"needs an extra: {error}")
    assert doctest.testmod(module).failed == 0
