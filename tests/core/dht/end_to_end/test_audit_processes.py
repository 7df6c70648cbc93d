"""Audit logging under faults."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from process_harness import ANY_PORTS, asking, node, start
from waiting import until

from agi.core.dht.errors import StorageFull
from agi.core.dht.observability.audit_check import check, find_files
from agi.core.dht.protocol.wire.messages import Get, Put
from agi.core.dht.types import Consistency

AUDITED = ("--set", "audit.level=writes")


async def test_every_acknowledged_write_is_in_the_audit_log_after_a_kill(tmp_path: Path) -> None:
    arguments = ["--port", 0, "--node-id", "n", "--path", tmp_path / "n", *ANY_PORTS, *AUDITED]
    acknowledged: set[str] = set()
    for turn in range(3):
        running = await start(tmp_path, *arguments)
        try:
            async with asking(running.address) as asker:
                await asker.until_status(lambda status: status["ready"])
                known = len(asker.heard)
                for number in range(1, 150):
                    key = b"%d:%d" % (turn, number)
                    asker.link.send(Put(number, Consistency.QUORUM, 5000, [key], [b"v"]))
                    await until(lambda: len(asker.heard) > known + number - 8, "all but 8 have answers")  # noqa: B023
                running.process.kill()  # Some lines are a few microseconds old.
                await asker.closed.wait()
                answers = asker.heard[known:]
                acknowledged |= {f"{turn}:{reply.id}" for reply in answers if reply.error is None and reply.versions[0]}
        finally:
            await running.end()
    files = find_files([tmp_path / "n" / "audit"])
    [log] = check(files)
    assert log.problems == []
    told = {key for path in files for line in path.read_text().splitlines() for key in json.loads(line).get("keys", ())}
    assert len(acknowledged) > 400
    assert acknowledged <= told


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    disk = tmp_path / "disk"
    disk.mkdir()
    mounted = subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64k", "tmpfs", disk], capture_output=True)
    if mounted.returncode:
        pytest.skip(f"cannot mount a tmpfs: {mounted.stderr.decode().strip()}")
    try:
        yield disk
    finally:
        subprocess.run(["umount", "-l", disk], check=True)


@pytest.mark.root
@pytest.mark.skipif(os.geteuid() != 0, reason="only root may mount")
async def test_a_full_disk_refuses_what_would_be_logged(small_disk: Path, tmp_path: Path) -> None:
    disk = small_disk
    arguments = [*AUDITED, "--set", f"audit.path={disk / 'log'}"]
    async with node(tmp_path, *arguments) as running, asking(running.address) as asker:
        await asker.until_status(lambda status: status["ready"])
        with pytest.raises(OSError, match="No space"):
            (disk / "ballast").write_bytes(bytes(1 << 20))
        refused = []
        for number in range(1, 200):
            reply = await asker.ask(Put(number, Consistency.QUORUM, 5000, [b"%d" % number], [b"v"]))
            if reply.error is not None:
                refused.append(number)
                assert reply.error[0] == StorageFull.code
        assert refused
        assert refused == list(range(refused[0], 200))
        for number, there in ((refused[0] - 1, True), (refused[0], False)):
            reply = await asker.ask(Get(1000 + number, Consistency.QUORUM, 5000, [b"%d" % number]))
            assert (reply.records[0] is not None) == there, "it was not stored, and reads still work"
        assert len(running.events("not_audited")) == 1, "one log line reports all of them"
        full = await asker.until_status(lambda status: status["audit_trouble"])
        assert "No space left" in full["audit_trouble"]
        assert str(disk) in full["audit_trouble"]
        (disk / "ballast").unlink()
        await asker.until_status(lambda status: not status["audit_trouble"])
        assert (await asker.ask(Put(2000, Consistency.QUORUM, 5000, [b"later"], [b"v"]))).error is None
    [log] = check(find_files([disk / "log"]))
    assert log.problems == []
