"""Zarr's own conformance tests for stores, on its fsspec store over `dht://`."""

from __future__ import annotations

import fsspec
import pytest
from zarr.core.buffer import cpu
from zarr.storage import FsspecStore
from zarr.testing.store import StoreTests


class TestStore(StoreTests[FsspecStore, cpu.Buffer]):
    store_cls = FsspecStore
    buffer_cls = cpu.Buffer

    @pytest.fixture
    def store_kwargs(self, nodes, prefix):
        return {"fs": fsspec.filesystem("dht", connect=nodes, prefix=prefix, asynchronous=True), "path": "array"}

    @pytest.fixture
    def store(self, store_kwargs):
        return FsspecStore(**store_kwargs)

    async def get(self, store, key):
        return cpu.Buffer.from_bytes(await store.fs._cat_file(f"{store.path}/{key}"))

    async def set(self, store, key, value):
        await store.fs._pipe_file(f"{store.path}/{key}", value.to_bytes())

    def test_store_repr(self, store):
        assert repr(store) == "<FsspecStore(DHTFileSystem, array)>"

    def test_store_supports_writes(self, store):
        assert store.supports_writes

    def test_store_supports_listing(self, store):
        assert store.supports_listing
