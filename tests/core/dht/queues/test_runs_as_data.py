"""Runs on the command line, in dumps, snapshots and stopped launches, under a role, and in a full store."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from unittest import mock

import pytest
from certificates import Certificates
from cluster import Cluster, ThreadedCluster
from queues.runs_support import questions_of
from queues.test_queue_full_store import fill_with_values, small
from security.custom_roles_support import _order
from upgrades import write_steps
from waiting import HANG_S, blocking_until

from agi.core.dht import AccessDenied, InvalidRequest, JobFailed, Json, ReadOnly, StorageFull, SyncDHTClient, cli
from agi.core.dht.protocol.roles import Role, RoleCommand
from agi.core.dht.storage.memory import MemoryStore


def run(*words):
    return cli.main(list(map(str, words)))


@pytest.fixture
def state(tmp_path):
    """A local store with the runs of `write_steps`."""
    with SyncDHTClient.open(tmp_path / "state", timeout=HANG_S) as client:
        write_steps.fill(client)
        yield tmp_path / "state", client


@pytest.mark.heavy
def test_the_command_line_shows_and_answers_a_run(state, capsys):
    directory, client = state

    def queue(*words, code=0):
        assert run("queue", "runs", *words, "--connect", directory) == code
        return capsys.readouterr()

    runs = client.queue("runs", codec=Json())
    [asked] = runs.questions()
    fields = {"id": asked.id, "job_id": asked.job_id, "job_key": "asks", "name": "publish?", "deadline": asked.deadline}
    fields["payload"] = {"turns": write_steps.TURNS}
    assert json.loads(queue("--questions", "--json").out) == fields
    row = queue("--questions").out.rstrip("\n").split("\t")
    assert row[:3] + row[4:] == [asked.job_id, asked.id, "publish?", repr(asked.payload), "asks"]
    assert row[3].startswith(time.strftime("until %Y-%m", time.gmtime(asked.deadline)))

    shown = json.loads(queue("--job", "asks", "--json").out)
    assert shown["questions"] == [fields]
    assert [each["state"] for each in shown["steps"]] == ["done"] * write_steps.TURNS + ["waiting"]
    lines = queue("--job", "asks").out.splitlines()
    assert (lines[1], lines[-2]) == ("step\tturn 0\tdone", "ask\tpublish?\twaiting")
    assert lines[-1].startswith(f"question\t{asked.id}\tpublish?\t")
    assert len(json.loads(queue("--job", "fails", "--json").out)["steps"]) == write_steps.TURNS

    assert "must be JSON" in queue("--answer", "asks", asked.id, "no", code=InvalidRequest.exit_code).err
    assert "no such open question" in queue("--answer", "waits", asked.id, "true", code=26).out
    for _ in range(2):
        assert json.loads(queue("--answer", "asks", asked.id, "false", "--json").out)["answered"]
    queue("--answer", "asks", asked.id, "true", code=26)
    queue("--cancel", "waits")
    runs.work(lambda body: write_steps.agent(client, body, str), idle=0)
    assert runs.handle(key="asks").result(0)[1] is False


@pytest.mark.heavy
@pytest.mark.timeout(300)
def test_runs_finish_in_a_dump_and_in_a_snapshot(state, tmp_path):
    directory, client = state
    client.snapshot(tmp_path / "backup", max_pause=5)
    assert run("dump", "queue:", "--to", tmp_path / "dump.jsonl", "--connect", directory) == 0
    assert run("load", tmp_path / "dump.jsonl", "--connect", tmp_path / "loaded") == 0
    assert run("restore", tmp_path / "backup", "--into", tmp_path / "restored") == 0
    for name in ("loaded", "restored"):
        with SyncDHTClient.open(tmp_path / name, timeout=HANG_S) as copy:
            write_steps.finish(copy)


@pytest.mark.heavy
@pytest.mark.linux
@pytest.mark.timeout(300)
def test_a_stopped_launch_shows_its_runs_and_its_dump_finishes_them(tmp_path):
    launch = sys.executable, "-m", "agi.core.dht.cli", "launch", "--path", tmp_path / "launch", "--per-host", "3", "--"
    subprocess.run([*launch, sys.executable, write_steps.__file__], check=True, timeout=3 * HANG_S)
    with SyncDHTClient.open(tmp_path / "launch", read_only=True) as client:
        runs = client.queue("runs")
        [question] = runs.questions()
        assert len(runs.handle(question.job_id).steps()) == write_steps.TURNS + 1
        with pytest.raises(ReadOnly):
            runs.handle(question.job_id).answer(question.id, True)
    assert run("dump", "--to", tmp_path / "dump.jsonl", "--connect", tmp_path / "launch") == 0
    assert run("load", tmp_path / "dump.jsonl", "--connect", tmp_path / "loaded") == 0
    with SyncDHTClient.open(tmp_path / "loaded", timeout=HANG_S) as copy:
        write_steps.finish(copy)


@pytest.mark.real_time
async def test_a_role_for_a_queue_covers_its_runs_and_no_others(tmp_path):
    certificates = Certificates(tmp_path / "certs")
    for name in ("ann", "bob"):
        certificates.make(name, "agent")
    async with Cluster(1, factor=1, certificates=certificates) as cluster:
        admin = await cluster.client()
        prefixes = "queue:{user}:", "run", "queue-", "queue_", "queue.", "queue/"  # An application may use the others.
        await _order(admin, RoleCommand("set", "agent", Role(read=prefixes, write=prefixes)))
        ann, bob = [await cluster.client(host=name) for name in ("ann", "bob")]
        runs = ann.queue("ann", tries=1)

        async def agent(body):
            job = runs.current_job()
            await job.step("large", asyncio.sleep, 0, bytes(3000))
            return await job.gather("foreign", [b""], queue=ann.queue("bob")) if body else await job.ask("ok?")

        worker = asyncio.create_task(runs.work(agent))
        asking, trespassing = await runs.submit_many([b"", b"foreign"])
        [question] = await questions_of(asking)
        with pytest.raises(JobFailed, match="AccessDenied"):
            await trespassing.result(HANG_S)
        foreign = bob.queue("ann").handle(asking.id)
        chunks = [key async for key in admin.iterate_keys() if not key.startswith("queue:") and asking.id in key]
        assert len(chunks) == 2
        for call in (foreign.steps(), foreign.answer(question.id, "bob"), *map(bob.get, chunks)):
            with pytest.raises(AccessDenied):
                await call
        assert await asking.answer(question.id, "ann")
        assert await asking.result(HANG_S) == "ann"
        runs.stop()
        await worker
        for call in (bob.queue("ann").delete(), bob.count_keys("queue+part:queue:ann:")):
            with pytest.raises(AccessDenied):
                await call
        await runs.delete()
        assert not await admin.count_keys("queue+part:")


@pytest.mark.parametrize("size", [10, 3000])
async def test_a_run_that_meets_a_full_store_finishes_once_there_is_room(size):
    async with small(MemoryStore) as (_, client):
        runs = client.queue("runs", tries=2)
        steps = []

        async def note(name):
            steps.append(name)
            if name == "fill":
                await fill_with_values(client)
            return bytes(size)

        async def agent(body):
            job = runs.current_job()
            if body:
                return "child"
            await job.step("first", note, "first")
            await job.step("second", note, "again" if "fill" in steps else "fill")
            return [await job.gather("children", [b"child"]), await job.ask("ok?")]

        handle = await runs.submit(b"")
        worker = asyncio.create_task(runs.work(agent))
        await asyncio.sleep(60)
        assert (await handle.status()).state in ("waiting", "running")
        await client.delete_prefix("False:")
        [question] = await questions_of(handle)
        await fill_with_values(client)
        assert await handle.answer(question.id, True)
        assert await handle.result(50) == [["child"], True]
        assert steps.count("first") == 1
        runs.stop()
        await worker


@pytest.mark.parametrize("way", ["prune", "delete"])
async def test_runs_that_have_filled_the_store_can_be_removed(way):
    async with small(MemoryStore) as (_, client):
        runs = client.queue("runs", tries=1)
        limit = client.rate_limit("model", per_second=100)
        own = {"queue+part:queue:runs:~state:note": b"x"}

        async def agent(body):
            job = runs.current_job()
            await job.step("large", asyncio.sleep, 0, bytes(100_000))
            await job.ask("ok?")
            await limit.reserve()

        await client.put_many(own)
        handles = await runs.submit_many([b""] * 12, keys=list("abcdefghijkl"), group="tenant")
        worker = asyncio.create_task(runs.work(agent, concurrency=12))
        await asyncio.sleep(5)
        await fill_with_values(client)
        asked = [each async for each in runs.questions()]
        assert 2 < len(asked) < len(handles)  # The others wait for room.
        done = runs.handle(asked[0].job_id)
        await done.answer(asked[0].id, True)
        await done.result(30)

        if way == "delete":
            await runs.delete()
            handles = await runs.submit_many([b""] * 5)
        else:
            pruned = {each.job_id for each in asked[2:]}
            handles = [each for each in handles if each.id not in pruned]
            assert await runs.prune(handles) == len(pruned)
            handles.remove(done)
            assert not await client.count_keys(f"queue+part:queue:runs:~state:{done.id}")
        for run in handles:
            await run.answer((await questions_of(run))[0].id, True)
            await run.result(30)
        assert await client.get_many(own) == own
        runs.stop()
        await worker


@pytest.mark.real_time
@pytest.mark.parametrize("is_in_step", [False, True])
def test_a_cancelled_blocking_run_does_not_wait_for_room(is_in_step):
    nodes = ThreadedCluster(1)
    with nodes.client() as client:
        runs = client.queue("runs")
        store = nodes.cluster.stores[0]
        store.shortage = StorageFull("no room")  # Otherwise writes are not checked.

        def refuse_large_writes(growth):
            if growth > 50_000:
                is_due.set()
                raise StorageFull("no room")

        def step():
            if is_in_step:
                is_due.set()
                blocking_until(lambda: runs.current_job().cancelled)
            return bytes(60_000)

        is_due = threading.Event()
        stuck, following = runs.submit_many([b"large", b""])
        work = partial(runs.work, lambda body: body and runs.current_job().step("s", step), grace=0)
        with mock.patch.object(store, "check_room", refuse_large_writes), ThreadPoolExecutor() as pool:
            pool.submit(work)
            try:
                assert is_due.wait(HANG_S)
                assert stuck.cancel()
                assert following.result(HANG_S) == b""
            finally:
                runs.stop()
    nodes.stop()
