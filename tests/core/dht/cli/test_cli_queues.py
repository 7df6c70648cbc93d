"""`agi-dht queue`: waiting, running and dead-lettered jobs."""

from __future__ import annotations

import asyncio
import bz2
import re
import subprocess
import sys
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec
import pytest

from agi.core.dht import SyncDHTClient
from agi.core.dht.cli.transfer import submitted_jobs
from agi.core.dht.jobs.backup import NewJobs, QueueDump
from agi.core.dht.protocol.formats import chunked_list
from agi.core.dht.protocol.registers.queues import head_of
from agi.core.dht.queues.keys import QueueKeys
from agi.core.dht.queues.settings import settings_of


def test_an_empty_list_prints_a_notice_on_a_terminal(dht: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    dht("search", "none:", "--dims", 2)
    empty = {("queue", "none", "--dead"): "no dead jobs\n", ("search", "none:", "--vector", "-"): "no items\n"}
    for command in empty:
        assert dht(*command, stdin=b"[1, 0]") == (0, b"", "")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    for command, told in empty.items():
        assert dht(*command, stdin=b"[1, 0]") == (0, b"", told)
        assert dht(*command, "--json", stdin=b"[1, 0]") == (0, b"", "")


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "cp1252"])
def test_jobs_are_read_from_any_text_file(dht: Any, cluster: Any, encoding: str) -> None:
    text = "\u00e4.png\r\nb.png\rc.png\n".encode(encoding)
    name = f"in {encoding}"
    options = ["--encoding", encoding] if encoding == "cp1252" else []
    assert dht("queue", name, "--add", "-", *options, stdin=text).code == 0
    found: list[bytes] = []
    with SyncDHTClient.open(cluster.connect) as client:
        client.queue(name).work(found.append, idle=0)
    assert found == ["\u00e4.png".encode(), b"b.png", b"c.png"]
    assert dht("queue", name, "--wait").text == "0 jobs waiting; 0 delayed, 0 dead, 3 done\n"


def test_load_adds_to_a_queue_and_wait_reports_dead_jobs(dht: Any, cluster: Any, tmp_path: Path) -> None:
    with SyncDHTClient.open(cluster.connect) as client:
        queue = client.queue("loaded", tries=1)
        queue.add_many([b"dumped"] * 100)
        dump = str(tmp_path / "dump.jsonl")
        dht("dump", "queue:loaded:", "--to", dump)
        client.delete_prefix("queue:loaded:")
        queue.add(b"new")
        for options in ((), (), ("--atomic",)):
            assert dht("load", dump, *options).code == 0
            assert queue.status().waiting == 101
        assert queue.work(lambda body: 1 / (body != b"new"), concurrency=8, idle=0) == 100
    assert dht("queue", "loaded", "--wait").code == 26


@pytest.mark.parametrize("options", [(), ("--atomic",)], ids=["batches", "atomic"])
def test_load_keeps_a_queues_outcomes_schedules_and_tickets(dht: Any, cluster: Any, options: tuple[str, ...]) -> None:
    with SyncDHTClient.open(cluster.connect) as client:
        queue = client.queue("kept")
        keys = QueueKeys("kept")
        handle = queue.submit(b"")
        queue.schedule("dumped", every=3600)
        client.put(keys.tickets, b"of other workers")
        dump = dht("dump", keys.prefix).out
        assert keys.tickets.encode() not in dump
        client.delete(keys.tickets)
        assert handle.cancel()
        assert queue.unschedule("dumped")
        queue.schedule("own", every=3600)
        queue.set_limits(running=2)
        assert dht("load", "-", *options, stdin=dump).code == 0
        settings = settings_of(client.get(keys.settings))
        assert (sorted(settings.ticks), settings.limits.running) == (["dumped", "own"], 2)
        assert handle.status().state == "cancelled"
        client.delete_prefix(keys.prefix)


@pytest.mark.parametrize("options", [(), ("--atomic",)], ids=["batches", "atomic"])
def test_load_keeps_an_outcome_that_arrives_after_its_check(
    dht: Any, cluster: Any, options: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    with SyncDHTClient.open(cluster.connect) as client:
        queue = client.queue("late")
        handle = queue.submit(b"")
        dump = dht("dump", "queue:late:").out
        queue.take().done("result")
        monkeypatch.setattr(submitted_jobs, "_items_not_stored", lambda items, _: items)
        assert dht("load", "-", *options, stdin=dump).code == 0
        assert queue.take(timeout=0) is None
        assert handle.result(0) == "result"
        queue.delete()


def test_load_stores_delayed_jobs_after_their_records(dht: Any, cluster: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    put = SyncDHTClient.put
    put_many = SyncDHTClient.put_many
    written = list[set[str]]()

    def note(client: SyncDHTClient, values: dict[str, bytes], **options: Any) -> Any:
        written.append({kind for kind in (":~state:", ":job-later:") for key in values if kind in key})
        return put_many(client, values, **options)

    def note_record(client: SyncDHTClient, *arguments: Any, **options: Any) -> Any:
        try:
            return put(client, *arguments, **options)
        finally:
            written.append({":~state:"})

    with SyncDHTClient.open(cluster.connect) as client:
        queue = client.queue("delayed")
        queue.submit_many([b""] * 100, delay=3600)
        dump = dht("dump", "queue:delayed:").out
        client.delete_prefix("queue:delayed:")
        monkeypatch.setattr(SyncDHTClient, "put_many", note)
        monkeypatch.setattr(SyncDHTClient, "put", note_record)
        assert dht("load", "-", stdin=dump).code == 0
        assert [kinds for kinds in written if kinds] == [{":~state:"}] * 100 + [{":job-later:"}]
        assert queue.status().delayed == len(list(queue.jobs())) == 100
        client.delete_prefix("queue:delayed:")


@pytest.mark.parametrize("count", [5, 1500])
def test_loading_again_adds_no_job_that_has_moved_into_a_chunk(dht: Any, cluster: Any, count: int) -> None:
    with SyncDHTClient.open(cluster.connect) as client:
        queue = client.queue("again")
        queue.add_many([b"%d" % number for number in range(count)])
        dump = dht("dump", "queue:again:").out
        client.delete_prefix("queue:again:")
        assert dht("load", "-", stdin=dump).code == 0
        for _ in range(30):
            queue.add_many([b"new"] * 10)
        for options in ((), ("--atomic",)):
            assert dht("load", "-", *options, stdin=dump).code == 0
            assert queue.status().waiting == count + 300
        client.delete_prefix("queue:again:")


@pytest.mark.parametrize("options", [(), ("--atomic",)], ids=["batches", "atomic"])
def test_simultaneous_loads_add_each_job_once(
    dht: Any, cluster: Any, options: tuple[str, ...], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The other load runs after this one has read the queue, and before it merges its jobs."""
    file = tmp_path / "dump.jsonl"
    read = QueueDump._head
    other = [sys.executable, "-m", "agi.core.dht.cli", "load", str(file), *options]

    async def overtaken(self: QueueDump) -> Any:
        monkeypatch.setattr(QueueDump, "_head", read)
        found = await read(self)
        await asyncio.to_thread(subprocess.run, other, check=True, capture_output=True, timeout=60)
        return found

    with SyncDHTClient.open(cluster.connect) as client:
        queue = client.queue("twice")
        queue.add_many([b"%d" % number for number in range(1500)])
        file.write_bytes(dht("dump", "queue:twice:").out)
        client.delete_prefix("queue:twice:")
        queue.add_many([b"live"] * 1500)
        monkeypatch.setattr(QueueDump, "_head", overtaken)
        assert dht("load", str(file), *options).code == 0
        assert queue.status().waiting == 3000
        client.delete_prefix("queue:twice:")


def test_a_failed_atomic_load_leaves_no_chunks(dht: Any, cluster: Any) -> None:
    with SyncDHTClient.open(cluster.connect) as client:
        client.queue("failed").add_many([b"%d" % number for number in range(1500)])
        dump = dht("dump", "queue:failed:").out
        client.put(QueueKeys("failed").head, b"no head record")
        before = client.scan("queue:failed:")
        assert dht("load", "-", "--atomic", stdin=dump).code == 10
        assert client.scan("queue:failed:") == before
        client.delete_prefix("queue:failed:")


def test_a_pipe_gets_whole_dead_letters_and_a_terminal_marks_a_cut(
    dht: Any, cluster: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    with SyncDHTClient.open(cluster.connect) as client:
        queue = client.queue("long", tries=1)
        queue.add(b"x" * 500)
        job = queue.take()
        assert job is not None
        job.fail("too long")
        assert dht("queue", "long", "--dead").text.split("\t")[1] == "x" * 500
        monkeypatch.setattr("sys.stdout.isatty", lambda: True)
        assert dht("queue", "long", "--dead").text.split("\t")[1] == "x" * 80 + "…"
        queue.delete()


def test_queue_command_adds_jobs_and_shows_their_states(dht: Any, cluster: Any, tmp_path: Path) -> None:
    names = tmp_path / "names"
    names.write_bytes(b"a.png\nb.png\n\n")
    assert dht("queue", "cli", "--add", names).text == "2 jobs added\n"
    with SyncDHTClient.open(cluster.connect) as client:
        queue = client.queue("cli", tries=1)
        failed = queue.take()
        running = queue.take()
        assert failed is not None
        assert running is not None
        failed.fail("no such file")
        queue.add_many([b"c.png"])
        lines = dht("queue", "cli").text.splitlines()
        assert lines[0].startswith("1 job waiting, the next one for ")
        assert "0 delayed, 1 dead, 0 done" in lines[0]
        assert lines[1].endswith(f" has been running job {running.id} for 0 s: b.png")
        shown = msgspec.json.decode(dht("queue", "cli", "--json").text)
        assert shown["waiting"] == shown["dead"] == len(shown["running"]) == 1
        assert shown["running"][0]["id"] == running.id
        running.done()
    listed = dht("queue", "cli", "--dead").text
    assert listed.split("\t")[1:] == ["a.png", "after 1 attempt: no such file\n"]
    assert msgspec.json.decode(dht("queue", "cli", "--dead", "--json").text)["value"] == "a.png"
    assert dht("queue", "cli", "--retry-dead").text == "1 job requeued\n"
    assert dht("queue", "cli", "--drop-dead").text == "0 jobs deleted\n"
    assert dht("queue", "cli").text.startswith("2 jobs waiting")
    assert (
        dht("queue", "cli", "--repair").text == "requeued the jobs of 0 dead workers, and deleted 0 orphaned chunks\n"
    )
    assert dht("queue", "cli", "--add", names, "--dead").code == 2
    assert "cli" in dht("queue").text.splitlines()
    assert '{"name":"cli"}' in dht("queue", "--json").text.replace(" ", "")


def test_a_queue_can_be_deleted(dht: Any) -> None:
    dht("queue", "old", "--add", "-", stdin=b"1\n2\n")
    for action in ("--delete", "--dead", "--drop-dead"):
        done = dht("queue", "drained", "--wait", action)
        assert done.code == 0
        assert f"warning: {action} acts before --wait" in done.err
    assert dht("queue", "--delete").code == 2
    assert "old" in dht("queue").text.split("\n")
    assert msgspec.json.decode(dht("queue", "old", "--delete", "--json").text) == {"deleted": "old"}
    assert "old" not in dht("queue").text.split("\n")


def test_a_repair_does_not_create_the_queue(dht: Any) -> None:
    assert dht("queue", "mistyped", "--repair").code == 0
    assert "mistyped" not in dht("queue").text


def test_text_is_not_mistaken_for_a_binary_format(dht: Any) -> None:
    for text in (b"PAR1\nPAR2\n", b"BZh1\nBZh2\n"):
        assert dht("queue", "genes", "--add", "-", stdin=text).text == "2 jobs added\n"
    for binary, what in ((b"PAR1\x15\x04\x15", "Parquet"), (bz2.compress(b"job"), "bzip2")):
        code, _, error = dht("queue", "genes", "--add", "-", stdin=binary)
        assert code
        assert what in error


@pytest.mark.parametrize("options", [(), ("--atomic",)], ids=["batches", "atomic"])
def test_jobs_that_finish_during_a_load_leave_no_dead_letters(
    dht: Any, cluster: Any, monkeypatch: pytest.MonkeyPatch, options: tuple[str, ...]
) -> None:
    jobs = [b"%03d" % number + bytes(chunked_list.INLINE_BYTES) for number in range(60)]
    new_jobs = QueueDump.new_jobs
    ran = list[bytes]()

    def finish_jobs() -> None:
        with SyncDHTClient.open(cluster.connect) as worker:  # Closing it waits until its chunks are deleted.
            worker.queue("busy").work(ran.append, idle=0)

    async def after_the_workers(*arguments: Any) -> NewJobs:
        await asyncio.to_thread(finish_jobs)
        return await new_jobs(*arguments)

    monkeypatch.setattr(QueueDump, "new_jobs", after_the_workers)
    with SyncDHTClient.open(cluster.connect) as producer:
        for job in jobs:
            producer.queue("busy").add(job)
    with SyncDHTClient.open(cluster.connect) as client:
        assert any(run.level > chunked_list.PIECE for run in head_of(client.get("queue:busy:head")).runs)
        assert dht("load", *options, "-", stdin=dht("dump", "queue:busy:").out).code == 0
        finish_jobs()
        assert client.queue("busy").status().dead == 0
        assert ran == 2 * jobs
        client.delete_prefix("queue:busy:")


@pytest.mark.parametrize("when", ["before", "after"])
@pytest.mark.parametrize("finished", range(1, 4))
def test_a_chain_that_moves_during_a_dump_resumes_in_order(
    dht: Any, cluster: Any, monkeypatch: pytest.MonkeyPatch, finished: int, when: str
) -> None:
    """The dump has read the records, and some jobs finish just before or after it reads their lane."""
    name = f"chain-{when}-{finished}"
    entries = QueueDump.entries

    def finish_jobs() -> None:
        with SyncDHTClient.open(cluster.connect) as worker:
            for _ in range(finished):
                job = worker.queue(name).take(timeout=30)
                job.done(b"".join(each.result(0) for each in job.dependencies()) + job.body)

    async def overtaken(dump: QueueDump) -> Any:
        if dump._keys.priority and when == "before":
            await asyncio.to_thread(finish_jobs)
        async for batch in entries(dump):
            yield batch
        if dump._keys.priority and when == "after":
            await asyncio.to_thread(finish_jobs)

    with SyncDHTClient.open(cluster.connect) as client:
        queue = client.queue(name, tries=1)
        last = queue.submit(b"a")
        for body in (b"b", b"c", b"d"):
            last = queue.submit(body, after=[last])
        with monkeypatch.context() as patch:
            patch.setattr(QueueDump, "entries", overtaken)
            dump = dht("dump", f"queue:{name}:").out
        client.delete_prefix(f"queue:{name}:")
    assert dht("load", "-", stdin=dump).code == 0
    with SyncDHTClient.open(cluster.connect) as client:
        queue = client.queue(name, tries=1)
        while queue.handle(last.id).status().state == "waiting":
            job = queue.take(timeout=0) or queue.take(timeout=20)
            job.done(b"".join(each.result(0) for each in job.dependencies()) + job.body)
        assert queue.handle(last.id).result(0) == b"abcd"
        queue.delete()


def test_submitted_jobs_are_listed_shown_and_cancelled(dht: Any, cluster: Any) -> None:
    def printed(*words: str) -> list[Any]:
        return [msgspec.json.decode(line) for line in dht("queue", "followed", *words, "--json").text.splitlines()]

    with SyncDHTClient.open(cluster.connect) as client:
        queue = client.queue("followed", tries=1)
        counted, raw, failed, running, waiting = (handle.id for handle in queue.submit_many([b"job"] * 5))
        queue.take().done({"words": 2})
        queue.take().done(b"\xff")
        queue.take().fail("no GPU")
        queue.take().report({"epoch": 3})
        states = {counted: "done", raw: "done", failed: "failed", running: "running", waiting: "waiting"}
        assert [(job["id"], job["state"]) for job in printed("--jobs")] == sorted(states.items())
        assert [job["error"] for job in printed("--jobs", "--state", "failed")] == ["no GPU"]
        listed = dht("queue", "followed", "--jobs", "--state", "running").text
        assert re.fullmatch(rf"{running}\trunning\tnormal\t1 attempt\t{{'epoch': 3}}\ton \S+:\d+ for \d+ s\n", listed)
        assert printed("--job", counted)[0]["result"] == {"words": 2}
        assert printed("--job", raw)[0]["value_base64"] == "/w=="
        assert dht("queue", "followed", "--job", counted).text.endswith("\n{'words': 2}\n")
        assert "has no job" in dht("queue", "followed", "--job", "0" * 24).err

        assert "no job with the id or key '7'" in dht("queue", "followed", "--cancel", "7").text
        assert queue.handle(waiting).status().state == "waiting"
        assert dht("queue", "followed", "--cancel", waiting).code == 0
        several = [word for job_id in (counted, "0" * 24, running) for word in ("--cancel", job_id)]
        assert [job["cancelled"] for job in printed(*several)] == [False, False, True]
        assert dht("queue", "followed", *several).code == 26
        assert [job.id for job in queue.jobs("cancelled")] == sorted([running, waiting])
        assert [job["retried"] for job in printed("--retry", failed, "--retry", counted)] == [True, False]
        assert printed("--pause") == [{"paused": True}]
        assert printed()[0]["paused"]
        assert queue.take(timeout=0) is None
        assert "paused" in dht("queue", "followed").text
        assert dht("queue", "followed", "--resume").code == 0
        assert queue.take(timeout=0).id == failed


def test_a_job_is_resolved_or_cancelled_by_its_key(dht: Any, cluster: Any) -> None:
    with SyncDHTClient.open(cluster.connect) as client:
        queue = client.queue("approvals")
        keys = ["run 7/approval", "a" * 24, "other"]  # The second looks like an id.
        approval, plain, other = queue.submit_many([b""] * 3, keys=keys, delay=3600)
        run = queue.submit(b"", after=[approval])
        assert dht("queue", "approvals", "--resolve", keys[0], "--result", "yes").code == 0
        assert dht("queue", "approvals", "--resolve", approval.id, "--result", "no").code == 26
        assert dht("queue", "approvals", "--resolve", keys[1]).code == 0
        assert dht("queue", "approvals", "--cancel", "other").code == 0
        assert "only to --resolve" in dht("queue", "approvals", "--result", "yes").err
        assert (approval.result(0), plain.result(0), other.status().state) == (b"yes", None, "cancelled")
        assert queue.take(timeout=10).id == run.id


def test_a_job_that_was_handed_back_is_listed_as_waiting(
    dht: Any, cluster: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("agi.core.dht.client.queues.manager.CLOSE_WAIT_S", 30)  # A busy machine can exceed the default.
    with SyncDHTClient.open(cluster.connect) as client:
        handle = client.queue("handed back").submit(b"job")
        assert client.queue("handed back").take() is not None
    assert dht("queue", "handed back", "--jobs").text.startswith(f"{handle.id}\twaiting\tnormal\t1 attempt")


def test_the_status_has_the_busy_groups_and_their_limit(dht: Any, cluster: Any) -> None:
    with SyncDHTClient.open(cluster.connect) as client:
        queue = client.queue("tenants")
        queue.set_limits(running=4)
        queue.submit_many([b"", b""], group="acme")
        limit = "limit: 1 running at a time in each group and priority"
        assert dht("queue", "tenants", "--running-per-group", "1").text.splitlines() == [limit]
        assert queue.take() is not None
        assert {"group 'acme': 1 waiting, 1 running", limit} <= {*dht("queue", "tenants").text.splitlines()}
        shown = msgspec.json.decode(dht("queue", "tenants", "--json").text)
        assert (shown["groups"], shown["running"][0]["group"]) == ({"acme": {"waiting": 1, "running": 1}}, "acme")
        dht("queue", "tenants", "--running-per-group", "0")
        assert (queue.limits().running, queue.limits().running_per_group) == (4, None)


def test_the_status_has_the_limits_and_schedules(dht: Any, cluster: Any) -> None:
    with SyncDHTClient.open(cluster.connect) as client:
        queue = client.queue("limited")
        queue.set_limits(running=4, per_second=0.5)
        queue.schedule("report", cron="30 8 * * *", timezone="Europe/Paris")
    _, running, rate, schedule = dht("queue", "limited").text.splitlines()
    assert (running, rate) == ("limit: 4 running at a time", "limit: 0.5 started per second")
    assert schedule.startswith("schedule report: 30 8 * * * in Europe/Paris, next at ")
    shown = msgspec.json.decode(dht("queue", "limited", "--json").text)
    assert (shown["limits"], shown["schedules"][0]["cron"]) == (
        {"running": 4, "per_second": 0.5, "running_per_group": None},
        "30 8 * * *",
    )


@pytest.mark.parametrize("since", ["nothing", "deleted", "retry_dead", "retry", "done", "done during the dump"])
def test_a_load_dead_letters_only_a_job_that_has_failed(dht: Any, cluster: Any, since: str) -> None:
    with SyncDHTClient.open(cluster.connect) as client:
        queue = client.queue("reloaded", tries=1)
        handle = queue.submit(b"job")
        queue.take().fail()
        dump = dht("dump", "queue:reloaded:~normal:" if "during" in since else "queue:reloaded:").out
        {"nothing": bool, "deleted": queue.delete, "retry": handle.retry}.get(since, queue.retry_dead)()
        if "done" in since:
            queue.take().done()
        if "during" in since:
            dump += dht("dump", "queue:reloaded:~state:").out
            queue.delete()
        assert dht("load", "-", stdin=dump).code == 0
        assert queue.status().dead == (handle.status().state == "failed") == (since in ("nothing", "deleted"))
        queue.delete()


@pytest.mark.parametrize("lost", [0, 1])
def test_a_load_reports_a_missing_chunk_and_keeps_the_other_jobs(dht: Any, cluster: Any, lost: int) -> None:
    name = f"gap{lost}"
    ran = list[bytes]()
    with SyncDHTClient.open(cluster.connect) as client:
        for _ in range(3):
            client.queue(name).add(bytes(chunked_list.INLINE_BYTES + 1))
        rows = dht("dump", f"queue:{name}:").out.splitlines()
        client.delete_prefix(f"queue:{name}:")
        code = dht("load", "-", stdin=b"\n".join(rows[lost:])).code
        client.queue(name).work(ran.append, idle=0)
        client.delete_prefix(f"queue:{name}:")
    assert (code, len(ran)) == (26 * lost, 3 - lost)


def test_jobs_are_shown_and_found_by_their_keys(dht: Any, cluster: Any) -> None:
    with SyncDHTClient.open(cluster.connect) as client:
        film = client.queue("keyed film")
        frame = film.submit(b"", key="frame")
        film.add(b"poster", key="poster")
        for _ in range(2):
            film.take(timeout=5).fail("broken", retry=False)
        scores = client.queue("keyed sound").submit_many([b""] * 21, keys=[f"score {number}" for number in range(21)])
        film.submit(b"", key="trailer", after=scores)
        ids = {job.key: job.id for job in film.dead()}

        assert f"{frame.id}\tfailed\tnormal\t1 attempt\t\tbroken\tframe\n" in dht("queue", film.name, "--jobs").text
        assert f"{frame.id}\t\tafter 1 attempt: broken\tframe\n" in dht("queue", film.name, "--dead").text
        for key, job_id in ids.items():
            rows = {dht("queue", film.name, "--job", name).text for name in (key, job_id)}
            assert rows == {f"{job_id}\tfailed\tnormal\t1 attempt\t\tbroken\t{key}\n"}
        with mock.patch.object(sys.stdout, "isatty", return_value=True):
            assert dht("queue", film.name, "--job", "frame").text.endswith("\tbroken\tframe\n")
        _, first, *others, last = dht("queue", film.name, "--job", "trailer").text.splitlines()
        assert first == "waits for 'score 0' in 'keyed sound', which is waiting"
        assert (len(others), last) == (19, "waits for more jobs, which are not shown")
        shown = msgspec.json.decode(dht("queue", film.name, "--job", "trailer", "--json").text)
        assert shown["waits_for"][0] == {
            "queue": "keyed sound",
            "id": scores[0].id,
            "key": "score 0",
            "state": "waiting",
        }

        assert dht("queue", film.name, "--retry", "frame", "--retry", ids["poster"]).code == 0
        assert film.status().dead == 0
        for option in ("--retry", "--cancel"):
            assert dht("queue", film.name, option, "poster").code == 26


def test_a_cancellation_does_not_search_a_whole_backlog(dht: Any, cluster: Any) -> None:
    with SyncDHTClient.open(cluster.connect) as client:
        queue = client.queue("backlog")
        queue.add_many([bytes(100_000)] * 4)
        queue.add(b"", key="last")
        for option in ("--cancel", "--resolve"):
            assert "and its first added ones" in dht("queue", queue.name, option, "last").text
        assert dht("queue", queue.name, "--job", "last").code == 0
        queue.delete()


def test_a_campaign_with_a_failed_join_never_looks_complete(dht: Any, cluster: Any) -> None:
    with SyncDHTClient.open(cluster.connect) as client:
        film = client.queue("failed film")
        movie = film.submit(b"", key="movie", after=[film.submit(b"", key="frame")])
        film.take().fail("a bug", retry=False)
        film.join()
        assert "1 job has failed because of a dependency" in dht("queue", film.name, "--retry-dead")[2]
        frame = film.take()
        assert "has been running job 'frame' for" in dht("queue", film.name).text
        frame.done()
        code, shown, error = dht("queue", film.name, "--wait", "--json")
        assert (code, msgspec.json.decode(shown)["failed"]) == (26, 1)
        assert "--jobs --state failed" in error
        assert dht("queue", film.name, "--retry", movie.id).text == "job 'movie' is retried\n"
        film.take().done()
        assert dht("queue", film.name, "--wait")[0] == 0
        film.delete()
