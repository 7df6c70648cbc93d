"""bench/where.py assigns stack frames to rows by path prefix, so a stale prefix would silently skew the profile."""

from __future__ import annotations

from pathlib import Path

from bench.where import PARTS

import agi.core.dht


def test_every_prefix_matches_a_module() -> None:
    package = Path(agi.core.dht.__file__).parent
    modules = [path.relative_to(package).as_posix() for path in package.rglob("*.py")]
    prefixes = [prefix for row in PARTS.values() for prefix in row]
    assert [prefix for prefix in prefixes if not any(module.startswith(prefix) for module in modules)] == []
