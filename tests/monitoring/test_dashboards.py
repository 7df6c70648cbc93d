"""Checks that the Grafana dashboards match their source, and runs every query against a real Prometheus."""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
import runpy
import shutil
import subprocess
import sys
import time
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from waiting import result_of, until

from agi.core.dht.client import DHTClient
from agi.core.dht.errors import DHTError
from agi.core.dht.local import LocalCluster
from agi.core.dht.security import personal

ROOT = Path(__file__).parents[2]
MONITORING = ROOT / "configs/monitoring"
DASHBOARDS = sorted((MONITORING / "grafana").glob("*.json"))
WINDOW_S = 5
"""Grafana chooses at least four scrapes for $__rate_interval."""
ONLY_SOME = {
    "dht_snapshot_age_seconds",
    "dht_certificate_end_seconds",
    "dht_certificate_refused",
    "dht_queue_oldest_seconds",
}
"""Metrics that are absent on nodes without certificates, queues or snapshots."""
OFTEN = {"repair.interval_ms": "1000"}


@pytest.mark.filterwarnings("ignore:Prefer using dashboardv2")  # Only the newest Grafana reads those.
def test_dashboards_are_generated_from_their_source() -> None:
    made = runpy.run_path(str(ROOT / "scripts/dashboards.py"))["dashboards"]()
    assert made == {file.name: file.read_text("utf-8") for file in DASHBOARDS}, "run scripts/dashboards.py"


class Prometheus:
    """A server on loopback that scrapes every second."""

    def __init__(self, address: str) -> None:
        self._url = f"http://{address}"

    async def ask(self, path: str, **query: object) -> Any:
        url = f"{self._url}{path}?{urllib.parse.urlencode(query)}"

        def answer() -> Any:
            with urllib.request.urlopen(url, timeout=10) as response:
                return json.load(response)

        return (await asyncio.to_thread(answer)).get("data")

    async def ready(self) -> None:
        """Waits until the server answers queries. It starts listening earlier."""

        def answers() -> bool:
            try:
                with urllib.request.urlopen(f"{self._url}/-/ready", timeout=10):
                    return True
            except urllib.error.HTTPError as error:
                error.close()
                return False

        await until(lambda: asyncio.to_thread(answers), "Prometheus is ready", every_s=0.1)

    async def until(self, query: str) -> None:
        """Waits until a query has a result."""
        await result_of(lambda: self.ask("/api/v1/query", query=query), lambda answer: answer["result"])


@contextlib.asynccontextmanager
async def prometheus(folder: Path, targets: list[str]) -> AsyncIterator[Prometheus]:
    """Runs the repository's Prometheus configuration with these targets."""
    config = yaml.safe_load((MONITORING / "prometheus.yml").read_text())
    config["global"] = {"scrape_interval": "1s", "evaluation_interval": "1s"}
    config["rule_files"] = [str(MONITORING / name) for name in config["rule_files"]]
    config["scrape_configs"][0]["static_configs"][0]["targets"] = targets
    (folder / "prometheus.yml").write_text(yaml.safe_dump(config))
    shutil.copy(personal.directory() / "ca.crt", folder)
    issue = sys.executable, "-m", "agi.core.dht.cli", "certs", "user", "prometheus", "--role", "reader", "--print"
    (folder / "prometheus.pem").write_bytes(await asyncio.to_thread(subprocess.check_output, issue, cwd=folder))
    process = await asyncio.create_subprocess_exec(
        "prometheus", f"--config.file={folder}/prometheus.yml", f"--storage.tsdb.path={folder}/samples",
        "--web.listen-address=127.0.0.1:0", stderr=asyncio.subprocess.PIPE,
    )  # fmt: skip
    assert process.stderr is not None
    said = b""
    try:
        async with asyncio.timeout(60):
            while not (found := re.search(rb'"Listening on" address=(\S+)', said)):
                said = await process.stderr.readline()
                assert said, "Prometheus has exited"
        server = Prometheus(found[1].decode())
        await server.ready()
        yield server
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.terminate()
        await process.communicate()


async def work(client: DHTClient) -> None:
    """Makes calls of every kind, until it is cancelled."""
    turn = 0
    while True:
        turn += 1
        with contextlib.suppress(DHTError):  # A node is killed meanwhile.
            await client.put_many({f"k{turn % 50}:{i}": b"v" for i in range(10)})
            await client.get_many([f"k{turn % 50}:{i}" for i in range(10)])
            await client.delete(f"k{turn % 50}:0")
            await client.incr("turns")
            await client.scan("k1:")
            await client.put("turns", b"0", if_absent=True)
        await asyncio.sleep(0.01)


@pytest.mark.long
@pytest.mark.skipif(shutil.which("prometheus") is None, reason="prometheus is not installed: make system-packages")
async def test_every_query_returns_data_while_a_node_is_down(tmp_path: Path) -> None:
    async with LocalCluster(3, tmp_path, settings=OFTEN) as cluster, DHTClient() as client:
        pages = [cluster.node(i).announced["http_address"] for i in range(3)]
        async with prometheus(tmp_path, pages) as server:
            await client.connect(cluster.addresses)
            load = asyncio.create_task(work(client))
            await server.until("sum(dht_ready) == 3 and sum(dht_repair_round_age_seconds) > 0")
            # Clients report their counters periodically.
            await server.until(f"sum(rate(dht_client_operation_duration_seconds_count[{WINDOW_S}s])) > 0")
            began = time.time()
            await asyncio.sleep(WINDOW_S)
            await cluster.kill(2)
            await server.until('ALERTS{alertname="DhtNodeDown"}')
            await server.until("max(dht_hints_pending) > 0")
            load.cancel()

            lacking = []
            for file in DASHBOARDS:
                for panel in json.loads(file.read_text())["panels"]:
                    for target in panel.get("targets", []):
                        query = target["expr"].replace("$job", "dht").replace("$instance", pages[0])
                        query = query.replace("$__rate_interval", f"{WINDOW_S}s")
                        assert "$" not in query
                        found = await server.ask(
                            "/api/v1/query_range", query=query, start=began, end=time.time(), step=1
                        )
                        values = [value for series in found["result"] for _, value in series["values"]]
                        if not set(values) - {"NaN"}:
                            lacking.append(f"{file.name}: {panel['title']}: {query}")
            assert lacking == []

            (rules,) = (await server.ask("/api/v1/rules"))["groups"]
            names = set(await server.ask("/api/v1/label/__name__/values"))
            assert [rule["name"] for rule in rules["rules"] if rule["health"] != "ok"] == []
            known = {name for rule in rules["rules"] for name in _metrics(rule["query"])}
            assert len(known) > 10
            assert known - ONLY_SOME <= names


def _metrics(query: str) -> set[str]:
    words = "".join(each if each.isalnum() or each == "_" else " " for each in query).split()
    return {word for word in words if word.startswith(("dht_", "process_"))}
