"""An integration whose framework is missing explains how to install it."""

from __future__ import annotations

import pkgutil
import tomllib
from importlib import import_module, metadata
from pathlib import Path
from types import SimpleNamespace

import pytest

from agi.core.dht import integrations
from agi.core.dht.integrations.frameworks import needs, private, wrap_once

ROOT = Path(__file__).parents[4]
SHARED = {
    "application_modules",
    "base",
    "cache_base",
    "collection",
    "fingerprint",
    "frameworks",
    "journal",
    "lazy_imports",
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


def test_outdated_framework_is_reported(monkeypatch: pytest.MonkeyPatch, caplog) -> None:
    monkeypatch.setattr(
        metadata, "requires", lambda _: ["graphs<5,>=4.10; extra == 'graphs'", "other>=9; extra == 'x'"]
    )
    monkeypatch.setattr(metadata, "version", lambda _: "4.9.1")
    advice = r"needs graphs 4\.10 or newer, not 4\.9\.1: pip install 'agi-hpc\[graphs\]'"
    with pytest.raises(ImportError, match=advice), needs("graphs"):
        raise ImportError("cannot import name 'Edge'")
    for version in ("4.9.1", "4.9.1", "4.10"):
        monkeypatch.setattr(metadata, "version", lambda _, version=version: version)
        with needs("graphs"):
            pass
    assert caplog.messages == [
        "this integration is tested with graphs 4.10 or newer, not 4.9.1: pip install 'agi-hpc[graphs]'"
    ]


def test_a_function_is_wrapped_once_and_a_missing_one_causes_a_warning(caplog) -> None:
    def doubled(original, number):
        return 2 * original(number)

    framework = SimpleNamespace(run=abs)
    for _ in range(2):
        wrap_once(framework, "run", doubled, "it is slow")
    assert framework.run(-3) == 6
    assert not caplog.messages
    wrap_once(framework, "walk", lambda: None, "it is slow")
    assert private("os", "Base", "it is late").__name__ == "Base"
    assert not hasattr(framework, "walk")
    assert [message.rpartition("has no ")[2] for message in caplog.messages] == [
        "`walk`, so it is slow",
        "`Base`, so it is late",
    ]
