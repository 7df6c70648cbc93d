"""The questions and steps of runs over gRPC."""

from __future__ import annotations

import asyncio

import grpc
import msgspec
import pytest
from cluster import Cluster
from served import failure, serving
from waiting import HANG_S, result_of

from agi.core.dht.node.grpc import jobs
from agi.core.dht.proto import dht_pb2 as pb

pytestmark = pytest.mark.real_time


async def test_a_run_is_shown_and_answered(monkeypatch):
    for module in ("queues.consumer", "jobs.dependencies", "queues.worker"):
        monkeypatch.setattr(f"agi.core.dht.client.{module}.POLL_S", 0.3)
    async with Cluster(3) as cluster, serving(cluster.node(0)) as served:
        stub = served.stub
        runs = (await cluster.client()).queue("q")

        async def agent(body):
            job = runs.current_job()
            if body == b"child":
                return 7
            await job.step("plan", bytes, 3000)
            return await job.ask("pay?", await job.gather("price", [b"child"]))

        async def answer(question_id, value, key="k"):
            fields = {"question_id": question_id, "answer": msgspec.msgpack.encode(value), "answer_encoding": "msgpack"}
            response = await stub.AnswerJob(pb.AnswerJobRequest(queue="q", key=key, **fields))
            return response.found, response.answered

        worker = asyncio.create_task(runs.work(agent))
        run = await runs.submit(b"", key="k")
        request = pb.GetJobRequest(queue="q", id=run.id, with_steps=True)
        shown = await result_of(lambda: stub.GetJob(request), lambda response: response.questions)
        [question] = shown.questions
        [known] = (await run.status()).questions
        assert (question.id, question.job_id, question.job_key, question.name) == (known.id, run.id, "k", "pay?")
        assert (question.payload, question.payload_encoding) == (b"\x91\x07", "msgpack")
        assert question.deadline_ms / 1000 == known.deadline
        assert [(each.name, each.kind, each.state, len(each.children)) for each in shown.steps] == [
            ("plan", "step", "done", 0),
            ("price", "gather", "done", 1),
            ("pay?", "ask", "waiting", 0),
        ]
        assert not (await stub.GetJob(pb.GetJobRequest(queue="q", id=run.id))).steps

        for fields, reason in (
            ({"question_id": question.id}, "answer_encoding must be"),
            ({"question_id": question.id, "answer_encoding": "msgpack"}, "answer must be MessagePack"),
            ({"question_id": "pay?", "answer_encoding": "bytes"}, "hexadecimal"),
            ({"question_id": question.id, "answer": bytes(2 << 20), "answer_encoding": "bytes"}, "at most"),
        ):
            status, detail = await failure(stub.AnswerJob(pb.AnswerJobRequest(queue="q", key="k", **fields)))
            assert (status, reason in detail.message) == (grpc.StatusCode.INVALID_ARGUMENT, True)
        assert await answer(question.id, True, key="other") == (False, False)
        assert await answer("0" * len(question.id), True) == (True, False)
        await runs.pause()
        assert [await answer(question.id, value) for value in (False, False, True)] == [
            (True, True),
            (True, True),
            (True, False),
        ]
        await runs.resume()
        assert await run.result(HANG_S) is False
        runs.stop()
        await worker


@pytest.mark.parametrize(("limit", "value"), [("PAGE_QUESTIONS_MAX", 2), ("REPLY_BYTES_MAX", 2500)])
async def test_pages_have_each_open_question_once(limit, value, monkeypatch):
    monkeypatch.setattr(jobs, limit, value)
    async with Cluster(1) as cluster, serving(cluster.node(0)) as served:
        runs = (await cluster.client()).queue("q")

        async def agent(body):
            await asyncio.gather(*(runs.current_job().ask(name, bytes(1000)) for name in "abc"))

        async def listed():
            return [(each.job_id, each.id) async for each in runs.questions()]

        worker = asyncio.create_task(runs.work(agent))
        await runs.submit_many([b""] * 3)
        wanted = await result_of(listed, lambda found: len(found) == 9)
        pages = [await served.stub.ListQuestions(pb.ListQuestionsRequest(queue="q"))]
        while after := pages[-1].next:
            pages.append(await served.stub.ListQuestions(pb.ListQuestionsRequest(queue="q", after=after)))
        assert [len(page.questions) for page in pages] == [2, 2, 2, 2, 1]
        assert [(each.job_id, each.id) for page in pages for each in page.questions] == wanted == sorted(wanted)
        status, _ = await failure(served.stub.ListQuestions(pb.ListQuestionsRequest(queue="q", after="~")))
        assert status == grpc.StatusCode.INVALID_ARGUMENT
        runs.stop()
        await worker
