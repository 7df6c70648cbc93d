"""Keyword search through the blocking client, gRPC, the shell and the console, on a real node."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
import urllib.request

import grpc
import pytest

from agi.core.dht import SyncDHTClient
from agi.core.dht.local import LocalCluster
from agi.core.dht.proto import dht_pb2 as pb
from agi.core.dht.proto.dht_pb2_grpc import DHTStub

pytestmark = [pytest.mark.heavy, pytest.mark.real_time]


def use_every_interface(address: str) -> None:
    def shell(*arguments: str, note: str = "") -> list[dict]:
        command = [sys.executable, "-m", "agi.core.dht.cli", *arguments, "--connect", address, "--json"]
        ended = subprocess.run(command, capture_output=True, text=True, timeout=60)
        assert note in ended.stderr
        return [*map(json.loads, ended.stdout.splitlines())]

    with SyncDHTClient.open(address) as client, grpc.insecure_channel(address) as channel:
        stub = DHTStub(channel)
        notes = client.collection("notes:", dims=2)
        notes.put("old", [1, 0], b"green tea", fields={"title": "Sencha"})
        assert shell("search", "notes:", "--language", "english", "--index") == [{"indexed": 1}]
        assert stub.Collection(pb.CollectionRequest(collection="notes:")).language == "english"
        item = pb.PutItemsRequest.Item(key="new", vector=[0, 1], value=b"Black", text="black teas and coffee")
        stub.PutItems(pb.PutItemsRequest(collection="notes:", items=[item]))

        notes = client.collection("notes:")
        expected = [(hit.key, hit.score) for hit in notes.search(text="TEA")]
        (first,) = stub.Search(pb.SearchRequest(collection="notes:", text="TEA", limit=1)).hits
        notes.put("other", [1, 1], text="water")
        (second,) = stub.Search(pb.SearchRequest(collection="notes:", text="TEA", after=first)).hits
        assert [(hit.key, hit.score) for hit in (first, second)] == expected
        assert first.key == "old"
        hybrid = pb.SearchRequest(collection="notes:", text="green", vector=[0, 1], keyword_weight=0)
        assert [hit.key for hit in stub.Search(hybrid).hits] == ["new", "other", "old"]

        assert [hit["key"] for hit in shell("search", "notes:", "--text", "coffee")] == ["new"]
        assert (
            shell("search", "notes:", "--text", "coffee", "--like", "old", "--keyword-weight", "1")[0]["key"] == "new"
        )
        assert shell("search", "notes:", "--index", "--text-field", "title") == [{"indexed": 0}]
        assert shell("search", "notes:", "--index", "--text-field", "title", "--replace") == [{"indexed": 1}]
        client.put("plain:a", b"tea")
        assert shell("search", "plain:", "--language", "simple", "--index", note="plain values") == [{"indexed": 0}]
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://{address}/console/find?collection=notes:&text=sencha", timeout=60) as page:
        assert [(hit["key"], hit["value"]) for hit in json.load(page)["hits"]] == [("notes:old", "green tea")]


async def test_every_interface_indexes_and_finds_texts(tmp_path) -> None:
    async with LocalCluster(1, tmp_path, storage="memory") as cluster:
        await asyncio.to_thread(use_every_interface, cluster.addresses[0])
