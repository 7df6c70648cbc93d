"""A node announces a path to its Unix socket that is valid in any working directory."""

from __future__ import annotations

from pathlib import Path

import pytest

from agi.core.dht.config import load_config
from agi.core.dht.node.lifecycle.ports import Ports


@pytest.mark.posix
@pytest.mark.parametrize("given", ["n.sock", "~/n.sock"])
@pytest.mark.parametrize("length", [1, 120])
async def test_the_announced_path_is_absolute(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, given: str, length: int
) -> None:
    home = tmp_path / ("d" * length)
    home.mkdir()
    monkeypatch.chdir(home)
    monkeypatch.setenv("HOME", str(home))
    ports = Ports(load_config(None, {}, {"network.unix_socket": given}))
    ports._open_unix()
    await ports.stop(0)
    assert ports.unix_path == str(home / "n.sock")
    assert (home / "n.sock").is_socket()
