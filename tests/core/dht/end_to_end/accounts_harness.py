"""Unix users on the hosts of `hosts_harness`. They are only numbers, and need no entry in /etc/passwd."""

from __future__ import annotations

import asyncio
import os
import secrets
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path

from hosts_harness import Host
from process_harness import WAIT_S, NodeProcess

ROOT, OWNER, OTHER = 0, 61001, 61002
CLI = (sys.executable, "-m", "agi.core.dht.cli")
SERVER = (sys.executable, "-m", "agi.core.dht.server")


@contextmanager
def shared_folder() -> Iterator[Path]:
    """A directory that all users can enter, unlike `tmp_path`."""
    with tempfile.TemporaryDirectory() as name:
        Path(name).chmod(0o755)
        yield Path(name)


class Account:
    """A user on a host, with a home directory that other accounts may share."""

    def __init__(self, host: Host, uid: int, home: Path, **environ: str) -> None:
        self.host, self.uid, self.home = host, uid, home
        self.work = home.with_name(f"work-{host.name}-{uid}")
        for directory in (home, self.work):
            directory.mkdir(exist_ok=True)
            os.chown(directory, uid, uid)
        # Other hosts must not see the Unix sockets, which their clients would prefer.
        temporary = tempfile.mkdtemp(dir=home.parent)
        subprocess.run(host.inside("mount", "-t", "tmpfs", "tmpfs", temporary), check=True, timeout=WAIT_S)
        self.environ = {"PATH": os.environ["PATH"], "HOME": str(home), "TMPDIR": temporary} | environ

    def command(self, *words: object) -> list[str]:
        user = ["setpriv", f"--reuid={self.uid}", f"--regid={self.uid}", "--clear-groups"]
        variables = [f"{name}={value}" for name, value in self.environ.items()]
        return self.host.inside(*user, "env", "-i", f"--chdir={self.work}", *variables, *words)

    async def attempt(self, *words: object) -> subprocess.CompletedProcess[str]:
        options = {"stdin": subprocess.DEVNULL, "capture_output": True, "text": True, "timeout": 3 * WAIT_S}
        return await asyncio.to_thread(subprocess.run, self.command(*words), check=False, **options)

    async def run(self, *words: object) -> str:
        """Runs a command that has to succeed, and returns its stdout."""
        done = await self.attempt(*words)
        assert done.returncode == 0, f"{self.host.name}: {words}: {done.stderr}"
        return done.stdout

    @asynccontextmanager
    async def running(self, *words: object) -> AsyncIterator[NodeProcess]:
        """Runs a program for the duration of the block, which begins once the program has printed a line."""
        log = self.work / f"{secrets.token_hex(4)}.log"
        with log.open("wb") as stderr:
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": stderr}
            started = NodeProcess(await asyncio.create_subprocess_exec(*self.command(*words), **pipes), log)
        try:
            async with asyncio.timeout(WAIT_S):
                assert await started.process.stdout.readline(), started.said()
            yield started
        finally:
            started.process.stdin.close()
            await started.end()
