"""The chart on a real API server, and where the real Kubernetes scheduler puts its pods."""

from __future__ import annotations

import json
import subprocess
import sys
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
import yaml
from private import run_privately

from lab.releases import COMMITS, export

HERE = Path(__file__).parent
CHART = HERE.parents[1] / "deploy/helm/agi-dht"
TEMPLATE = ("helm", "template", "dht", CHART, "--set", "ca=own")


def pod_template(*options: str) -> dict[str, Any]:
    chart = subprocess.check_output([*TEMPLATE, *options])
    return next(each for each in yaml.safe_load_all(chart) if each["kind"] == "StatefulSet")["spec"]["template"]


@pytest.mark.parametrize(
    ("zones", "count"), [("---", 3), ("---", 6), ("-", 3), ("aaa", 3), ("aa-", 3), ("abcccc", 3), ("aabbcccc", 6)]
)
def test_pods_are_spread_over_machines_and_zones(tmp_path: Path, zones: str, count: int) -> None:
    machines = {f"m{index}": zone.strip("-") for index, zone in enumerate(zones)}
    given = json.dumps({"machines": machines, "pod": pod_template(), "count": count})
    chosen = run_privately(tmp_path, sys.executable, HERE / "scheduler_lab.py", stdin=given).split()
    assert max(Counter(chosen).values()) == max(1, count // len(machines)), chosen
    if "-" not in zones:
        assert {*Counter(map(machines.get, chosen)).values()} == {count // len({*zones})}, chosen


@pytest.mark.parametrize("release", COMMITS)
def test_the_chart_never_replaces_or_deletes_its_ca(tmp_path: Path, release: str) -> None:
    export(release, tmp_path, "deploy/helm")
    run_privately(tmp_path, sys.executable, HERE / "helm_lab.py", CHART, tmp_path / "deploy/helm/agi-dht")


def test_a_pod_has_no_rack_unless_one_is_set() -> None:
    def racks(*options: str) -> list[object]:
        variables = pod_template(*options)["spec"]["containers"][0]["env"]
        return [each.get("value") or each["valueFrom"] for each in variables if each["name"] == "DHT_NODE_RACK"]

    assert racks() == racks("--set", "settings=null") == []
    assert racks("--set", "settings.DHT_NODE_RACK=r1") == ["r1"]


@pytest.mark.parametrize(
    ("settings", "is_open"),
    [
        ("settings=null", False),
        ("settings.DHT_SECURITY_MODE=optional", False),
        ("settings.DHT_SECURITY_MODE=off", True),
        ("settings.DHT_SECURITY_MODE=false", True),  # YAML reads an unquoted `off` as false.
    ],
)
def test_a_backup_uses_plaintext_only_if_the_nodes_are_open(settings: str, is_open: bool) -> None:
    values = f"backup.schedule=@daily,backup.claim=backups,{settings}"
    chart = subprocess.check_output([*TEMPLATE, "--set", values])
    assert (b"AGI_DHT_INSECURE" in chart) == is_open


UPGRADE = """
ip link set lo up
export DHT_PEERS=127.0.2.1:7000,127.0.2.2:7000,127.0.2.3:7000 AGI_DHT_CONNECT=127.0.2.1:7000
for racks; do
  pod=0
  for rack in $racks; do
    pod=$((pod + 1))
    DHT_NODE_RACK=${rack#-} agi-dht serve --host 127.0.2.$pod --node-id dht-$pod >&2 &
  done
  until [ "$(agi-dht ring | grep -c '^dht-')" = $pod ] && agi-dht wait-healthy >&2; do sleep 0.2; done
  agi-dht ring --json
  kill $(jobs -p); wait
done
"""


def test_racks_move_no_data_of_an_existing_cluster(tmp_path: Path) -> None:
    """The nodes get the environment of the chart of 0.12, then that of today's, and then two more pods join."""
    said = run_privately(tmp_path, "bash", "-ec", UPGRADE, "bash", f"a b {'c' * 253}", "- - -", "- - - - -")
    before, after, grown = ([each["replica_share"] for each in json.loads(ring)["nodes"]] for ring in said.splitlines())
    assert before == after
    assert max(grown) < 1.3 * min(grown)
