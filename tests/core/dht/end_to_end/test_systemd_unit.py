"""The unit file for systemd is valid, and so are the settings in it."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from agi.core.dht import ConfigError
from agi.core.dht.config import load_config
from agi.core.dht.errors import KeyFileUnusable

UNIT = Path(__file__).parents[4] / "configs/agi-dht.service"
PROGRAM = "/opt/agi-dht/bin/agi-dht"


def test_systemd_accepts_the_units(tmp_path: Path) -> None:
    if shutil.which("systemd-analyze") is None:
        pytest.skip("systemd-analyze is not installed (apt-get install systemd)")
    units = [tmp_path / name for name in (UNIT.name, "agi-dht-backup.service", "agi-dht-backup.timer")]
    for unit in units:
        text = UNIT.with_name(unit.name).read_text()
        unit.write_text(text.replace(PROGRAM, str(Path(sys.executable).with_name("agi-dht"))))
    done = subprocess.run(["systemd-analyze", "verify", *units], capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")


def test_unit_settings_and_exit_codes_match_the_node() -> None:
    text = UNIT.read_text()
    given = dict(word.split("=", 1) for line in re.findall("^Environment=(.*)", text, re.M) for word in line.split())
    assert Path(given.pop("AGI_DHT_HOME")) in Path(given["DHT_STORAGE_PATH"]).parents
    config = load_config(None, given, {})
    assert set(given) == {source.removeprefix("environment variable ") for source in config.sources.values()}
    assert f"RestartPreventExitStatus=2 {ConfigError.exit_code} {KeyFileUnusable.exit_code}\n" in text
    assert config.network.drain_timeout_ms / 1000 < int(re.findall(r"TimeoutStopSec=(\d+)", text)[0])
