"""The warning about private keys that a git repository tracks."""

from __future__ import annotations

import asyncio
import shutil
import subprocess
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from agi.core.dht.config import load_config
from agi.core.dht.node.lifecycle.secrets_in_git import warn_of_tracked_keys


@pytest.mark.real_time
@pytest.mark.skipif(not shutil.which("git"), reason="needs git")
def test_only_tracked_keys_cause_a_warning(tmp_path: Path) -> None:
    certs = tmp_path / "certs"
    values = tmp_path / "values.key"
    certs.mkdir()
    for path in (certs / "ca.key", certs / "ca.crt", certs / "admin.pem", values):
        path.write_text("...")
    config = load_config(None, {}, {"security.certs": str(certs), "storage.key_file": str(values)})

    def warned() -> list[str]:
        with capture_logs() as logs:
            asyncio.run(warn_of_tracked_keys(config))
        return sorted(name for line in logs for name in line["files"])

    assert warned() == []  # There is no repository.
    subprocess.run(["git", "init", "-q", tmp_path], check=True)
    assert warned() == []
    subprocess.run(["git", "-C", tmp_path, "add", "certs", "values.key"], check=True)
    assert warned() == [str(certs / "admin.pem"), str(certs / "ca.key"), str(values)]
