"""The stores of the storage tests, and the event loops of the transport suite."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

import pytest
import uvloop
from still_time import StillLoop
from storage_harness import KINDS, Site, redis_server

from agi.core.dht.storage.rocksdb import value_files


def pytest_asyncio_loop_factories(
    config: pytest.Config, item: pytest.Item
) -> Mapping[str, Callable[[], asyncio.AbstractEventLoop]]:
    """Runs the transport suite on both loops: nodes use uvloop, and clients may use asyncio."""
    if item.get_closest_marker("real_time") is None:
        return {"still": StillLoop}
    if item.path.name.startswith("test_transport"):
        return {"asyncio": asyncio.new_event_loop, "uvloop": uvloop.new_event_loop}
    return {"asyncio": asyncio.new_event_loop}


@pytest.fixture(scope="module")
def redis_url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with redis_server(tmp_path_factory.mktemp("redis")) as server:
        yield server.url


@pytest.fixture(params=KINDS)
def site(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Site:
    if request.param.endswith("files"):
        monkeypatch.setattr(value_files, "FILE_BYTES", 2048)
    url = request.getfixturevalue("redis_url") if request.param.startswith("redis") else ""
    return Site(request.param, tmp_path, url)
