"""A node that refuses to start exits with nothing running behind it."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from agi.core.dht.errors import FolderUnusable
from agi.core.dht.storage.directory_kinds import BACKUP_MARKER

PROGRAM = """
import gc, sys, threading
from agi.core.dht.server import main
gc.disable()
code = main(["--port", "0", "--host", "127.0.0.1", "--path", sys.argv[1]])
print(code, sorted({thread.name for thread in threading.enumerate()} - {"log writer"}))
"""


def test_node_that_refuses_its_directory_stops_grpc_before_exiting(tmp_path: Path) -> None:
    (tmp_path / BACKUP_MARKER).touch()
    done = subprocess.run([sys.executable, "-c", PROGRAM, tmp_path], capture_output=True, text=True, timeout=60)
    assert done.stdout.strip() == f"{FolderUnusable.exit_code} ['MainThread']", done.stderr
