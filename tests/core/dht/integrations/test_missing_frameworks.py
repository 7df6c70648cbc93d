"""An integration whose framework is missing explains how to install it."""

from __future__ import annotations

import pkgutil
import tomllib
from importlib import import_module, metadata
from pathlib import Path

import pytest

from agi.core.dht import integrations
from agi.core.dht.integrations.frameworks import needs

ROOT = Path(__file__).parents[4]
SHARED = {
    "application_modules",
    "base",
    "cache_base",
    "collection",
    "fingerprint",
    "frameworks",
    "journal",
    "keyspace",
    "mcp_servers",
    "slots",
}
MODULES = sorted({each.name for each in pkgutil.iter_modules(integrations.__path__)} - SHARED)


@pytest.mark.parametrize("module", MODULES)
def test_missing_framework_gives_install_instructions(module: str) -> None:
    extra = module.replace("_", "-")
    assert extra in tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    with pytest.raises(ImportError, match=rf"pip install 'agi-hpc\[{extra}\]'"):
        import_module(f"agi.core.dht.integrations.{module}")


def test_outdated_framework_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        metadata, "requires", lambda _: ["graphs<5,>=4.10; extra == 'graphs'", "other>=9; extra == 'x'"]
    )
    monkeypatch.setattr(metadata, "version", lambda _: "4.9.1")
    advice = r"needs graphs 4\.10 or newer, not 4\.9\.1: pip install 'agi-hpc\[graphs\]'"
    with pytest.raises(ImportError, match=advice), needs("graphs"):
        pass
    monkeypatch.setattr(metadata, "version", lambda _: "4.10")
    with needs("graphs"):
        pass
