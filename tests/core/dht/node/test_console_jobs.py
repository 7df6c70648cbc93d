"""The console lists a queue's jobs, and cancels one only for its own page and a user who may write."""

from __future__ import annotations

import asyncio
import http.client
from contextlib import closing
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest
from certificates import Certificates
from cluster import CLOCK, WAIT_S, Cluster
from node.console_support import OWN_PAGE, _ask, _console, page_of
from waiting import HANG_S

from agi.core.dht.node.http import console as module
from agi.core.dht.node.http import console_job, console_jobs, console_queues
from agi.core.dht.node.http.console import Console
from agi.core.dht.node.http.console_source import NodeSource
from agi.core.dht.node.http.endpoints import admin_server
from agi.core.dht.node.http.server import PageRequest
from agi.core.dht.node.queue_stats import POLL_S
from agi.core.dht.protocol.access import Principal
from agi.core.dht.queues import entries


@pytest.mark.parametrize(("size", "read_bytes"), [(10, 1 << 20), (700, 1 << 20), (700, 1)])
async def test_every_job_is_listed_once_under_its_state(
    size: int, read_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "KEYS_MAX", 2)
    monkeypatch.setattr(console_jobs, "OVERVIEW_ROWS", 1)
    monkeypatch.setattr(entries, "READ_BYTES", read_bytes)

    def bodies(name: str) -> list[bytes]:
        return [f"{name}{number}".ljust(size).encode() for number in range(3)]

    async with Cluster(1) as cluster:
        queue = (await cluster.client()).queue("q", tries=1)
        console = Console(NodeSource(cluster.node(0)), CLOCK)

        async def add_and_submit(name: str, **options: Any) -> list[Any]:
            await queue.add_many(bodies(f"added-{name}"), **options)
            return await queue.submit_many(bodies(f"submitted-{name}"), **options)

        async def take_all() -> list[Any]:
            return [await queue.take(timeout=WAIT_S) for _ in range(6)]

        async def listed(state: str, after: str = "") -> list[Any]:
            _, page = await _ask(console, "/console/jobs", urlencode({"queue": "q", "state": state, "after": after}))
            assert len(page["jobs"]) <= 2
            return page["jobs"] + (await listed(state, page["next"]) if page["next"] else [])

        await add_and_submit("dead")
        for job in await take_all():
            await job.fail("no such file")
        first, *_ = await add_and_submit("running")
        running = {job.id: job for job in await take_all()}
        await running[first.id].report({"epoch": 3})
        await add_and_submit("waiting")
        await add_and_submit("delayed", delay=600)
        for body in bodies("submitted-blocked"):
            await queue.submit(body, after=[first])
        cancelled = [await queue.submit(b"cancelled", delay=delay) for delay in (0, 600)]
        for handle in cancelled:
            await handle.cancel()

        for state in console_jobs.PLACES:
            kinds = ("submitted",) if state == "blocked" else ("added", "submitted")
            expected = [body.decode().strip() for kind in kinds for body in bodies(f"{kind}-{state}")]
            assert sorted(row["body"].strip(" …") for row in await listed(state)) == expected
        page = await page_of(cluster)
        for row in [row for state in (*console_jobs.PLACES, "cancelled") for row in await listed(state)]:
            shown = await page.job("q", row["id"])
            assert shown.get("seconds") == pytest.approx(row.pop("seconds", None), abs=1)
            assert [name for name, value in row.items() if (shown.get(name) or None) != (value or None)] == []
            assert bool(shown.get("resolve")) == (row["state"] in ("waiting", "delayed") and "priority" in row)
        assert {row["error"] for row in await listed("dead")} == {"no such file"}
        rows = {row["id"]: row for row in await listed("running")}
        assert rows.keys() == running.keys()
        assert (rows[first.id]["progress"], rows[first.id]["can_cancel"]) == ("{'epoch': 3}", True)
        assert all(row["worker"] and row["attempts"] == 1 for row in rows.values())
        assert [row["id"] for row in await listed("cancelled")] == sorted(handle.id for handle in cancelled)
        _, overview = await _ask(console, "/console/jobs", "queue=q")
        assert [row["state"] for row in overview["jobs"]][:5] == list(console_jobs.PLACES)
        assert overview["more"] == [*console_jobs.PLACES, "finished"]
        for query in ("state=lost", "state=waiting&after=x"):
            assert (await _ask(console, "/console/jobs", f"queue=q&{query}"))[0] == 400


@pytest.mark.parametrize(
    ("result", "shown"),
    [
        (None, "None"),
        ("two\nlines", "two\nlines"),
        ({"loss": 0.5, 7: b"\0"}, "{'loss': 0.5, 7: b'\\x00'}"),
        (b"cos\nsystem\n\x80.", "cos\nsystem\n\\x80."),
        ("é" * 20_000, "é" * 16_000 + "…"),
        (bytes(1 << 20), None),
    ],
    ids=["none", "text", "mapping", "pickle", "long", "large"],
)
async def test_a_jobs_page_has_the_start_of_a_small_result(result: object, shown: str | None) -> None:
    async with Cluster(1) as cluster:
        handle = await (await cluster.client()).queue("q").submit(b"job")
        await handle.resolve(result)
        job = await (await page_of(cluster)).job("q", handle.id)
    assert (job["state"], job["result"]) == ("done", shown)
    assert f"--job {handle.id}" in job["print"]


async def test_a_job_beyond_the_search_is_not_claimed_to_be_ready(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(console_job, "LOOKUP_BYTES", 500)
    async with Cluster(1) as cluster:
        handles = await (await cluster.client()).queue("q").submit_many([b"job"] * 10, delay=600)
        page = await page_of(cluster)
        jobs = [await page.job("q", handle.id) for handle in handles]
    assert {(job["state"], job["is_unplaced"]) for job in jobs} == {("delayed", False), ("waiting", True)}


async def test_a_slow_search_of_the_backlog_leaves_the_jobs_record(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(console_job, "find_entry", lambda *_: asyncio.sleep(60))
    async with Cluster(1) as cluster:
        handle = await (await cluster.client()).queue("q").submit(b"job")
        job = await (await page_of(cluster)).job("q", handle.id)
    assert (job["is_unplaced"], job["can_cancel"]) == (True, True)


@pytest.mark.parametrize("server", ["node", "command"])
@pytest.mark.parametrize("state", ["waiting", "delayed", "blocked", "running", "dead"])
async def test_a_retried_job_runs_once_and_outlasts_its_old_record(server: str, state: str) -> None:
    async with Cluster(3) as cluster:
        queue = (await cluster.client()).queue("q", tries=1)
        page = await page_of(cluster, server)
        first = [await queue.submit(b"first")] if state == "blocked" else []
        handle = await queue.submit(b"job", after=first, delay=600 * (state == "delayed"), result_ttl=20)
        taken = await queue.take(timeout=WAIT_S) if state in ("running", "dead") else None
        assert not (await page.job("q", handle.id))["can_retry"]
        await (taken.fail("no such file") if state == "dead" else handle.cancel())
        assert (await page.job("q", handle.id))["can_retry"]
        assert await page.post("retry", queue="q", id=handle.id) == {"retried": True}
        await asyncio.sleep(30)

        ran = []

        async def run(body: bytes) -> None:
            ran.append(body)

        worker = asyncio.create_task(queue.work(run))
        await handle.result(60)
        queue.stop()
        await worker
        assert ran == [b"first"] * len(first) + [b"job"]
        assert (await queue.status()).dead == 0


@pytest.mark.parametrize("server", ["node", "command"])
async def test_groups_are_counted_and_a_retried_job_keeps_its_own(server: str) -> None:
    async with Cluster(3) as cluster:
        queue = (await cluster.client()).queue("q")
        page = await page_of(cluster, server)
        await queue.add(b"", delay=600)
        assert not (await page.get("jobs", queue="q"))["has_groups"]
        await queue.submit_many([b""] * 3, group="acme")
        await queue.take(timeout=WAIT_S)
        await queue.submit(b"")
        handle = await queue.submit(b"", group="beta", priority="high")
        await handle.cancel()
        acme = {"name": "acme", "waiting": 2, "running": 1}
        assert await page.get("groups", queue="q") == {"groups": [acme], "other_jobs": 1, "unchecked": 0}

        await page.post("retry", queue="q", id=handle.id)
        assert (await page.get("groups", queue="q"))["groups"] == [acme, {"name": "beta", "waiting": 1, "running": 0}]
        assert (await page.job("q", handle.id))["group"] == "beta"
        found = await page.get("jobs", queue="q", state="waiting")
        assert (found["has_groups"], sorted(row["group"] for row in found["jobs"])) == (
            True,
            ["", "acme", "acme", "beta"],
        )


async def test_the_list_has_empty_queues_and_marks_paused_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(console_queues, "PAGE_KEYS", 2)
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await client.queue("busy").submit_many([b"job"] * 5)
        await client.queue("empty").take(timeout=0)
        for name in ("busy", "unused"):
            await client.queue(name).pause()
        await client.put("queue:ann@example.org:position", b"7")  # An application's key, which is no queue.
        await asyncio.sleep(POLL_S + 1)
        _, found = await _ask(_console(cluster), "/console/queues")
    rows = [(row["name"], row["waiting"], "paused" in row) for row in found["queues"]]
    assert rows == [("busy", 5, True), ("empty", 0, False), ("unused", 0, True)]
    assert found["all"]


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
                *((403, "POST", path.replace("cancel", name), {"host": "localhost"}) for name in ("answer", "retry")),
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
