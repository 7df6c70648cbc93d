"""Checks the site that `make docs` has built. Run these tests with `make test-docs`.

The site's generator reads the source without running it, whereas these tests import the package.
"""

from __future__ import annotations

import functools
import importlib
import inspect
import json
import os
import re
import runpy
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml

from agi.core.dht.cli.api_reference import is_internal

ROOT = Path(__file__).parents[2]
SITE = ROOT / "dist/site"
RELEASED = ROOT / "tests/core/dht/upgrades"
DESCRIBE = runpy.run_path(str(RELEASED / "describe.py"))
BROWSER = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), None)
FLAGS = (
    *("--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking"),
    *("--disable-component-update", "--disable-sync", "--host-resolver-rules=MAP * ~NOTFOUND"),
    *("--virtual-time-budget=20000", "--dump-dom"),
)


@functools.cache
def _pages() -> dict[str, str]:
    found = {path.relative_to(SITE).as_posix(): path.read_text("utf-8") for path in SITE.rglob("*.html")}
    assert "index.html" in found, "run `make docs` first"
    return found


@functools.cache
def _documented() -> set[str]:
    """Returns the identifiers that have a heading in the reference."""
    pages = [text for name, text in _pages().items() if name.startswith("api/")]
    return {name for text in pages for name in re.findall(r'<h\d id="(agi\.core\.dht[\w.]*)"', text)}


def _public(module: object) -> dict[str, object]:
    defined = inspect.getmembers(module, lambda value: inspect.isclass(value) or inspect.isfunction(value))
    own = [name for name, value in defined if value.__module__ == module.__name__]
    return {name: getattr(module, name) for name in getattr(module, "__all__", own) if not name.startswith("_")}


def _is_defined_in(kind: type, member: object) -> bool:
    return inspect.isroutine(member) and member.__qualname__.startswith(f"{kind.__qualname__}.")


def _methods(kind: type) -> set[str]:
    """Returns the public methods and properties that this package defines for a class. That leaves out stand-ins that
    disable an inherited method, such as `SimLoop.sendfile`."""
    bases = [kind] if issubclass(kind, Exception) else kind.__mro__
    return {
        name
        for base in bases
        if base.__module__.startswith("agi.") and not hasattr(base, "DESCRIPTOR")
        for name, member in vars(base).items()
        if not is_internal(kind, name)
        and (isinstance(member, property | functools.cached_property) or _is_defined_in(base, member))
    }


def test_the_reference_has_every_public_name_and_method() -> None:
    modules = [importlib.import_module(f"agi.core.dht{name}") for name in DESCRIBE["MODULES"]]
    exported = {f"{module.__name__}.{name}": value for module in modules for name, value in _public(module).items()}
    assert {"agi.core.dht.Entry", "agi.core.dht.local.LocalCluster", "agi.core.dht.testing.SimCluster"} <= set(exported)
    missing = []
    for path, value in exported.items():
        # An object that several modules export is described once.
        described = [other for other, same in exported.items() if same is value and other in _documented()]
        if not described:
            missing.append(path)
        elif isinstance(value, type):
            missing += {f"{described[0]}.{name}" for name in _methods(value)} - _documented()
    assert not missing, " ".join(sorted(missing))


def test_the_reference_has_every_integration() -> None:
    """Their frameworks are not installed here, so the names are those of the releases and of the guide."""
    names = {
        f"{module}.{name}"
        for path in RELEASED.glob("*/drop_ins.yaml")
        for module, members in yaml.safe_load(path.read_text("utf-8")).items()
        for name in members
        if name.startswith("DHT")
    }
    rows = re.findall(r"^\| \[.*\| `(\w+)` \|$", (ROOT / "docs/integrations.md").read_text("utf-8"), re.M)
    assert len(names) > 10
    assert len(rows) > 10
    assert sorted({*names, *(f"agi.core.dht.integrations.{name}" for name in rows)} - _documented()) == []


def test_the_navigation_shows_the_three_parts() -> None:
    tabs = re.findall(r'class="md-tabs__link">\s*([^<]*?)\s*</a>', _pages()["index.html"])
    assert tabs == ["Home", "Guide", "Reference", "Design"]


def test_search_finds_guides_and_calls() -> None:
    places = {entry["location"] for entry in json.loads((SITE / "search/search_index.json").read_bytes())["docs"]}
    assert {"locks.html", "api/agi.core.dht.DHTClient.html#agi.core.dht.DHTClient.try_lock"} <= places


def test_every_link_stays_in_the_site_and_nothing_is_loaded_from_elsewhere() -> None:
    for name, text in _pages().items():
        if name == "404.html":  # It is served at any path, so its links are absolute.
            continue
        assert not re.findall(r'<(?:script|img|link(?! rel="canonical"))\b[^>]*"(?:https?:)?//', text), name
        links = set(re.findall(r'<(?:a|img|script|link)\b[^>]* (?:href|src)="(?![a-z]+:)([^"#]+)', text))
        assert [link for link in links if not ((SITE / name).parent / link).is_file()] == [], name


@pytest.mark.skipif(BROWSER is None, reason="there is no Chromium")
def test_diagrams_are_drawn_without_a_network(tmp_path: Path) -> None:
    counts = {name: text.count('<pre class="mermaid">') for name, text in _pages().items()}
    diagrams = {name: count for name, count in counts.items() if count}
    assert {"repository/design/ring.html", "repository/ARCHITECTURE.html"} <= set(diagrams)
    as_root = ["--no-sandbox"] if os.geteuid() == 0 else []  # As root it does not start with its sandbox.
    for name, count in diagrams.items():
        words = [BROWSER, *FLAGS, *as_root, f"--user-data-dir={tmp_path}", (SITE / name).as_uri()]
        shown = subprocess.run(words, capture_output=True, text=True, check=True, timeout=100).stdout
        # The theme replaces a diagram's source with this element once Mermaid has drawn it.
        assert shown.count('<div class="mermaid"></div>') == count, name
