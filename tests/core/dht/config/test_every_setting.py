"""Every setting has a test that shows its effect."""

from __future__ import annotations

import sys
from importlib import import_module
from pathlib import Path

from effects import TESTS

from agi.core.dht.config import KNOBS


def test_every_setting_has_a_test_of_its_effect() -> None:
    for file in Path(__file__).parent.glob("test_*_settings.py"):
        import_module(file.stem)
    assert sorted(TESTS) == sorted(KNOBS)
    for test in TESTS.values():
        collected = vars(sys.modules[test.__module__])
        # No later test in the module overwrote it.
        assert test.__name__.startswith("test_")
        assert collected[test.__name__] is test
