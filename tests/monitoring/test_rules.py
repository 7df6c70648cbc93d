"""The alert rules for Prometheus."""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
RULES = ROOT / "configs/monitoring/dht.rules.yml"


@pytest.mark.skipif(shutil.which("promtool") is None, reason="promtool is not installed: make system-packages")
@pytest.mark.parametrize(
    "command",
    [
        ("check", "config", "--syntax-only", ROOT / "configs/monitoring/prometheus.yml"),
        ("test", "rules", Path(__file__).with_name("dht.rules.test.yml")),
    ],
    ids=["the configuration is valid", "alerts fire in time"],
)
def test_rules_pass_promtool(command: tuple[str | Path, ...]) -> None:
    done = subprocess.run(["promtool", *command], capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_every_alert_is_tested_and_has_a_runbook_entry() -> None:
    alerts = re.findall(r"- alert: (\w+)", RULES.read_text())
    tested = re.findall(r"alertname: (\w+)", Path(__file__).with_name("dht.rules.test.yml").read_text())
    actions = re.findall(r"^\| `(Dht\w+)` \|", (ROOT / "docs/operations.md").read_text(), re.M)
    assert len(alerts) > 10
    assert set(alerts) == set(tested)
    assert alerts == sorted(actions, key=alerts.index)
    assert RULES.read_text().count("runbook: ") == len(alerts)
