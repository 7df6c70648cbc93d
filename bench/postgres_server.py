"""Starts the single PostgreSQL server that several benchmarks compare with. Like our nodes, it syncs each commit."""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from bench.peers.processes import HOST, free_ports


@contextmanager
def postgres_server(programs: Path) -> Iterator[tuple[str, int]]:
    """Yields the URL and the pid of a server that accepts connections, given the directory with its programs."""
    (port,) = free_ports(1)
    user = "nobody" if os.getuid() == 0 else None  # It refuses to run as root.
    with tempfile.TemporaryDirectory() as directory:
        data = Path(directory, "data")

        def control(*arguments: str) -> None:
            command = [programs.resolve() / "pg_ctl", "--silent", "-D", data, *arguments]
            subprocess.run(command, user=user, cwd=directory, check=True, timeout=120)

        if user:
            shutil.chown(directory, user)
        control("init", "-o", "--username=bench --auth=trust")
        control("start", "--log=log", "-o", f"-h {HOST} -p {port} -k {directory}")
        try:
            pid = int((data / "postmaster.pid").read_text().split()[0])
            yield f"postgresql://bench@{HOST}:{port}/postgres", pid
        finally:
            control("stop", "--mode=immediate")
