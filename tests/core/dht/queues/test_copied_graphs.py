"""Graphs of jobs in dumps and snapshots, through the blocking client and the command line."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from agi.core.dht import InvalidRequest, JobFailed, SyncDHTClient
from agi.core.dht.client.codecs import TEXT

pytestmark = pytest.mark.heavy

LARGE = "x" * 70_000


def run(*arguments: object) -> str:
    command = [Path(sys.executable).with_name("agi-dht"), *map(str, arguments)]
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, timeout=60).stdout


def work(client: SyncDHTClient, name: str) -> int:
    queue = client.queue(name, codec=TEXT)

    def function(body: str) -> str:
        job = queue.current_job()
        own = [each.result(0) for each in job.dependencies()]
        assert own == [each.result(0).encode() for each in job.dependencies(client.queue("a", codec=TEXT))] or (
            own == [each.result(0) for each in job.dependencies(queue)]
        )
        return body + "".join(each if isinstance(each, str) else each.decode() for each in own)

    return queue.work(function, idle=0)


@pytest.mark.parametrize("way", ["dump", "snapshot"])
def test_a_copy_of_a_graph_resumes(way: str, tmp_path: Path) -> None:
    source, target = tmp_path / "source", tmp_path / "target"
    with SyncDHTClient.open(source) as client:
        parts, joins = client.queue("a", codec=TEXT), client.queue("b", codec=TEXT)
        done, waiting = parts.submit_many([LARGE, "w"], keys=["done", "waiting"])
        with pytest.raises(InvalidRequest, match="list of the handles"):
            joins.submit("", after=done)
        ready = joins.submit("r", after=[done])
        blocked = joins.submit("b", after=[done, waiting])
        last = joins.submit("l", after=[ready, blocked])
        parts.take(timeout=10).done(LARGE)
    assert "2 blocked" in run("queue", "b", "--connect", source)
    assert run("queue", "b", "--jobs", "--connect", source).count("blocked") == 2
    if way == "dump":
        run("dump", "--to", tmp_path / "dump.jsonl", "--connect", source)
        run("load", tmp_path / "dump.jsonl", "--connect", target)
    else:
        run("snapshot", "--to", tmp_path / "backups", "--connect", source)
        run("restore", tmp_path / "backups", "--into", target)
    with SyncDHTClient.open(target) as client:
        assert client.queues() == ["a", "b"]
        assert (work(client, "a"), work(client, "b")) == (1, 3)
        assert client.queue("b", codec=TEXT).handle(last.id).result(0) == f"lr{LARGE}b{LARGE}w"


@pytest.mark.parametrize("has_dependency", [True, False])
def test_a_job_does_not_overtake_a_dependency_that_was_dumped_earlier(has_dependency: bool, tmp_path: Path) -> None:
    source, target = tmp_path / "source", tmp_path / "target"
    with SyncDHTClient.open(source) as client:
        job = client.queue("b").submit(b"", after=[client.queue("a").submit(b"part")])
        run("dump", "queue:a:", "--to", tmp_path / "a.jsonl", "--connect", source)
        work(client, "a")
    run("dump", "queue:b:", "--to", tmp_path / "b.jsonl", "--connect", source)
    for name in "ab" if has_dependency else "b":
        run("load", tmp_path / f"{name}.jsonl", "--connect", target)
    with SyncDHTClient.open(target) as client:
        queue = client.queue("b", codec=TEXT)
        assert queue.take(timeout=0) is None
        if has_dependency:
            assert (work(client, "a"), work(client, "b")) == (1, 1)
            assert queue.handle(job.id).result(0) == "part"
        else:
            with pytest.raises(JobFailed, match="is unknown"):
                queue.handle(job.id).result(30)
