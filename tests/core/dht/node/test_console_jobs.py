"""The console lists a queue's submitted jobs, and cancels one only for its own page and a user who may write."""

from __future__ import annotations

import asyncio
import http.client
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec
import pytest
from certificates import Certificates
from cluster import CLOCK, WAIT_S, Cluster
from waiting import HANG_S

from agi.core.dht.node.http import console as module
from agi.core.dht.node.http.console import Console
from agi.core.dht.node.http.console_source import NodeSource
from agi.core.dht.node.http.endpoints import admin_server
from agi.core.dht.node.http.server import PageRequest
from agi.core.dht.protocol.access import Principal

OWN_PAGE = {"host": "localhost", "x-agi-dht-console": "1", "sec-fetch-site": "same-origin"}


async def test_jobs_are_filtered_and_paged(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "KEYS_MAX", 2)
    async with Cluster(1) as cluster:
        queue = (await cluster.client()).queue("q")
        console = Console(NodeSource(cluster.node(0)), CLOCK)
        running, *waiting = await queue.submit_many([b"job"] * 6)
        job = await queue.take(timeout=WAIT_S)
        assert job is not None
        await job.report({"epoch": 3})

        async def listed(state: str, after: str = "") -> list[Any]:
            request = PageRequest("/console/jobs", f"queue=q&state={state}&after={after}", OWN_PAGE, "127.0.0.1")
            answer = await console(request)
            assert answer is not None
            page = msgspec.json.decode(answer.body)
            assert len(page["jobs"]) <= 2
            return page["jobs"] + (await listed(state, page["next"]) if page["next"] else [])

        assert [row["id"] for row in await listed("waiting")] == sorted(handle.id for handle in waiting)
        assert [(row["id"], row["progress"]) for row in await listed("running")] == [(running.id, "{'epoch': 3}")]


@pytest.mark.real_time
async def test_only_a_post_of_the_consoles_own_page_cancels() -> None:
    async with Cluster(1) as cluster:
        handle = await (await cluster.client()).queue("q").submit(b"job")
        server = admin_server(cluster.node(0))
        path = f"/console/cancel?queue=q&id={handle.id}"

        def send(method: str, target: str, headers: dict[str, str]) -> int:
            with closing(http.client.HTTPConnection("127.0.0.1", server.port, timeout=HANG_S)) as connection:
                connection.request(method, target, headers=headers)
                with connection.getresponse() as response:
                    assert response.getheader("access-control-allow-origin") is None
                    return response.status

        await server.listen("127.0.0.1", 0)
        try:
            for status, *request in [
                (404, "GET", path, OWN_PAGE),
                (404, "OPTIONS", path, OWN_PAGE),
                (405, "POST", "/metrics", OWN_PAGE),
                (403, "POST", path, {"host": "localhost"}),
                (403, "POST", path, OWN_PAGE | {"sec-fetch-site": "same-site"}),
                (403, "POST", path, OWN_PAGE | {"host": "example.org"}),
                (403, "GET", "/console/jobs?queue=q", OWN_PAGE | {"host": "example.org"}),
                (400, "POST", "/console/cancel?queue=q&id=7", OWN_PAGE),
                (404, "POST", path.replace("queue=q", "queue=other"), OWN_PAGE),
                (404, "POST", "/console/pause?queue=other", OWN_PAGE),
                (404, "GET", "/console/jobs?queue=other", OWN_PAGE),
            ]:
                assert await asyncio.to_thread(send, *request) == status, request
            assert (await handle.status()).state == "waiting"
            assert await asyncio.to_thread(send, "POST", path, OWN_PAGE) == 200
            assert (await handle.status()).state == "cancelled"
            queue = (await cluster.client()).queue("q")
            for action, headers, status, is_paused in [
                ("pause", {"host": "localhost"}, 403, False),
                ("pause", OWN_PAGE, 200, True),
                ("resume", OWN_PAGE, 200, False),
            ]:
                assert await asyncio.to_thread(send, "POST", f"/console/{action}?queue=q", headers) == status
                assert await queue.is_paused() == is_paused
        finally:
            await server.close()


@pytest.mark.real_time
@pytest.mark.parametrize(
    ("role", "statuses"), [("writer", [200, 200]), ("reader", [200, 403]), ("unheard-of", [403, 403])]
)
async def test_roles_decide_who_sees_and_cancels_jobs(role: str, statuses: list[int], tmp_path: Path) -> None:
    async with Cluster(1, certificates=Certificates(tmp_path)) as cluster:
        handle = await (await cluster.client()).queue("q").submit(b"job")
        console = Console(NodeSource(cluster.node(0)), CLOCK)
        who = Principal("dht", "user", "ann", (role,))
        answers = [
            await handler(PageRequest(f"/console/{name}", f"queue=q&id={handle.id}", OWN_PAGE, "10.0.0.7", who))
            for name, handler in {"jobs": console, "cancel": console.answer_post}.items()
        ]
        assert [answer and answer.status for answer in answers] == statuses
        assert (await handle.status()).state == ("cancelled" if role == "writer" else "waiting")
