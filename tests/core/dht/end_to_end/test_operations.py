"""Three node processes as an operator sees them: pages, logs with correlation ids, the start message, and SIGTERM."""

from __future__ import annotations

import asyncio
import functools
import json
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any

from waiting import HANG_S, result_of

from agi.core.dht.client import DHTClient
from agi.core.dht.local import LocalCluster

WAIT_S = HANG_S


def _get(address: str, page: str) -> tuple[int, str]:
    try:
        with urllib.request.urlopen(f"http://{address}{page}", timeout=WAIT_S) as answer:
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()


async def _page(cluster: LocalCluster, i: int, page: str) -> tuple[int, str]:
    return await asyncio.to_thread(_get, cluster.node(i).announced["http_address"], page)


def _lines(cluster: LocalCluster, i: int) -> list[dict[str, Any]]:
    return [json.loads(line) for line in cluster.log(i).read_text().splitlines() if line.startswith("{")]


async def test_http_pages_report_health_readiness_and_metrics(tmp_path: Path) -> None:
    async with LocalCluster(3, tmp_path, storage="memory") as cluster:
        async with DHTClient() as client:
            await client.connect(cluster.addresses)
            for i in range(20):
                await client.put(f"k{i}", b"v", consistency="ALL")
        pages = [await _page(cluster, i, "/metrics") for i in range(3)]
        counted = [
            float(line.split()[1]) for _, text in pages for line in text.splitlines()
            if line.startswith('dht_replica_operations_total{operation="write"}')
        ]  # fmt: skip
        assert sum(counted) == 3 * 20
        readiness = functools.partial(_page, cluster, 0, "/readyz")
        await result_of(readiness, lambda page: not json.loads(page[1])["replication"])
        page = await _page(cluster, 0, "/readyz")
        assert page == (200, '{"ready":true,"reason":"","node_id":"n0","replication":[]}\n')
        await cluster.kill(1)
        told = json.loads((await result_of(readiness, lambda page: json.loads(page[1])["replication"]))[1])
        assert told["ready"]
        assert told["replication"][0].startswith(("n1 is not connected: ", "n1 is down"))
        await cluster.kill(2)
        page = await result_of(readiness, lambda page: page[0] != 200)
        assert page[0] == 503
        assert "n1, n2 missing" in page[1]
        assert await _page(cluster, 0, "/healthz") == (200, '{"status":"ok"}\n')


async def test_correlation_id_propagates_from_the_client_to_the_replicas(tmp_path: Path) -> None:
    settings = {"observability.log_level": "debug", "observability.log_format": "json"}
    async with LocalCluster(3, tmp_path, storage="memory", settings=settings) as cluster, DHTClient() as client:
        await client.connect(cluster.addresses)
        await client.put("k", b"v", consistency="ALL")
    lines = [line for i in range(3) for line in _lines(cluster, i)]
    [put] = [line for line in lines if line["event"] == "put"]
    replicas = [line for line in lines if line["event"] == "replica_write"]
    assert [line["trace"] for line in replicas] == [put["trace"]] * 2  # The coordinator is the third replica.


async def test_a_stopped_node_exits_with_zero_and_nodes_exit_with_their_launcher(tmp_path: Path) -> None:
    async with LocalCluster(2, tmp_path, storage="memory", settings={"replication.factor": "1"}) as cluster:
        assert await cluster.stop_node(0) == 0
        node = cluster.node(1).process
        assert node.stdin is not None
        node.stdin.close()  # The death of this process would do the same.
        assert await asyncio.wait_for(node.wait(), HANG_S) == 0
