"""Every message names a job by its key."""

from __future__ import annotations

import ast
import asyncio
import re
from pathlib import Path

import pytest
from cluster import Cluster
from job_graphs_support import end
from queue_crashes import in_virtual_time

import agi.core.dht
from agi.core.dht import DHTError
from agi.core.dht.jobs.records import job_id_for_key

KEY = "frame 7"


async def assert_named(call) -> None:
    with pytest.raises(DHTError, match=repr(KEY)) as caught:
        await call
    assert job_id_for_key(KEY) not in str(caught.value)


@in_virtual_time()
async def test_a_missing_job_is_named_by_every_call(cluster: Cluster) -> None:
    queue = (await cluster.client()).queue("jobs")
    [submitted] = await queue.submit_many([b""], keys=[KEY])
    await queue.delete()
    for handle in submitted, queue.handle(key=KEY):
        assert repr(KEY) in repr(handle)
        for call in handle.status, handle.result, handle.cancel, handle.resolve, handle.retry, handle.waits_for:
            await assert_named(call())
        await assert_named((await queue.submit(b"", after=[handle])).result(5))
    keys = [f"{number:0100}" for number in range(50)]  # A gate has no room for all of these.
    await queue.submit_many([b""] * 50, keys=keys)
    after = [queue.handle(key=key) for key in [*keys, KEY]]
    await assert_named((await queue.submit(b"", key="join", after=after)).result(5))


@in_virtual_time()
async def test_a_dependency_that_is_deleted_later_is_named(cluster: Cluster) -> None:
    client = await cluster.client()
    frames, joins = client.queue("frames"), client.queue("joins")
    frame = await frames.submit(b"", key=KEY)
    postponed = await joins.submit(b"")
    await (await joins.take()).postpone(after=[frame])
    blocked = await joins.submit(b"", after=[frame])
    await frames.delete()
    await joins.join()
    for each in postponed, blocked:
        await assert_named(each.result(0))


@in_virtual_time()
async def test_a_stored_job_is_named_even_through_its_id(cluster: Cluster) -> None:
    client = await cluster.client()
    queue = client.queue("jobs")
    old = await queue.submit(b"", key=KEY)
    await assert_named(queue.handle(old.id).result(1))
    await assert_named(queue.prune([await queue.submit(b"", key="join", after=[queue.handle(old.id)])]))
    await end(queue, old, "failed")
    await queue.drop_dead()
    await assert_named(queue.handle(old.id).retry())
    await queue.submit(b"new", key=KEY, if_changed="rerun")
    await assert_named(old.status())


@pytest.mark.parametrize("call", ["add", "submit"])
def test_a_worker_names_its_job(call, caplog) -> None:
    async def run(cluster: Cluster) -> None:
        queue = (await cluster.client()).queue("jobs", tries=2)
        await getattr(queue, call)(b"", key=KEY)

        async def function(_):
            job = queue.current_job()
            assert [each.key for each in (await queue.status()).running] == [KEY]
            await asyncio.sleep(5 * job.tries)
            raise ValueError(repr(job))

        await queue.work(function, idle=0, time_limit=1)
        await queue.retry_dead()
        job = await queue.take()
        await job.done()
        await assert_named(job.done())

    in_virtual_time()(run)()
    assert f"the job 'frame 7' of 'jobs' failed: ValueError(\"<Job {KEY!r}" in caplog.text
    assert "the job 'frame 7' of 'jobs' exceeded" in caplog.text


def test_no_message_in_the_source_has_a_bare_id() -> None:
    source = Path(agi.core.dht.__file__).parent
    files = [path for path in source.rglob("*.py") if re.search("queue|job", str(path.relative_to(source)))]
    bare_id = re.compile(r"""[jJ]ob(Handle)? (\{[\w.]*\bid\}|\{[\w.]*job_id\}|%s.*['"], ([\w.]*\bid|job_id)\b)""")
    files = [path for path in files if path.name != "batch_jobs.py"]  # Those are a scheduler's jobs.
    found = [line for path in files for line in ast.unparse(ast.parse(path.read_text())).splitlines()]
    assert [line for line in found if bare_id.search(line)] == []
