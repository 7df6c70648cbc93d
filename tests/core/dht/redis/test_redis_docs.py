"""docs/redis.md lists the differences from Redis and the unsupported commands."""

from __future__ import annotations

import re
from fnmatch import fnmatchcase
from pathlib import Path

from agi.core.dht.redis.engine.command_table import LEFT_OUT, NODE_TOOLS

PAGE = Path(__file__).parents[4] / "docs" / "redis.md"


def test_docs_list_the_supported_commands() -> None:
    differ, left_out = (
        PAGE.read_text().partition("## Commands")[2].partition("**Errors**")[0].split("**Not supported:**")
    )
    assert not LEFT_OUT.keys() & re.findall(r"`([A-Z_]+)`", differ)
    named = re.findall(r"`([A-Z_*]+)`", left_out)
    told = {name for name in LEFT_OUT if any(fnmatchcase(name, each) for each in named)}
    assert not {name for name, why in LEFT_OUT.items() if why != NODE_TOOLS} - told, "not said to be left out"
