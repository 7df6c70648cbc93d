"""The alert rules for Prometheus."""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml

ROOT = Path(__file__).parents[2]
RULES = ROOT / "configs/monitoring/dht.rules.yml"
CASES = Path(__file__).with_name("dht.rules.test.yml")
needs_promtool = pytest.mark.skipif(not shutil.which("promtool"), reason="no promtool: make system-packages")


def promtool(*words):
    done = subprocess.run(["promtool", *words], capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def annotations():
    return {rule["alert"]: rule["annotations"] for rule in yaml.safe_load(RULES.read_text())["groups"][0]["rules"]}


@needs_promtool
def test_the_configuration_is_valid() -> None:
    promtool("check", "config", "--syntax-only", ROOT / "configs/monitoring/prometheus.yml")


@needs_promtool
def test_alerts_fire_in_time(tmp_path: Path) -> None:
    """promtool compares all annotations, so the cases get each rule's action from the rule."""
    cases = yaml.safe_load(CASES.read_text()) | {"rule_files": [str(RULES)]}
    known = annotations()
    for case in cases["tests"]:
        for moment in case.get("alert_rule_test", ()):
            for alert in moment.get("exp_alerts") or ():
                alert["exp_annotations"] = alert["exp_annotations"] | {"action": known[moment["alertname"]]["action"]}
    (tmp_path / CASES.name).write_text(yaml.safe_dump(cases))
    promtool("test", "rules", tmp_path / CASES.name)


def test_every_alert_is_tested_and_has_an_action() -> None:
    known = annotations()
    assert len(known) > 10
    assert set(known) == set(re.findall(r"alertname: (\w+)", CASES.read_text()))
    assert {tuple(each) for each in known.values()} == {("summary", "action", "runbook")}
