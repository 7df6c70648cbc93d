"""The console's JSON endpoints: access control, content and cost."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from cluster import CLOCK, Cluster
from node.console_support import LOCAL, _ask, _console
from waiting import HANG_S, until

from agi.core.dht.errors import Unavailable
from agi.core.dht.node.http import console as module
from agi.core.dht.node.http import console_viewer, long_poll
from agi.core.dht.node.http.console import WAITING_MAX, Console
from agi.core.dht.node.http.console_source import NodeSource
from agi.core.dht.node.http.console_viewer import refused
from agi.core.dht.node.http.endpoints import _metrics
from agi.core.dht.node.http.server import CONNECTIONS_MAX, Answer, HttpServer, PageRequest
from agi.core.dht.protocol.access import Permissions, Principal
from agi.core.dht.protocol.wire.messages import Message, Query
from agi.core.dht.transport.sessions import PeerSession


async def test_all_viewers_share_one_round_of_queries() -> None:
    asked: list[str] = []

    def count(src: str, dst: str, message: Message) -> None:
        if isinstance(message, Query) and message.what == "stats":
            asked.append(dst)

    async with Cluster(3) as cluster:
        cluster.rule(count)
        console = _console(cluster)
        answers = await asyncio.gather(*(_ask(console, "/console/state") for _ in range(WAITING_MAX)))
        assert asked == ["n1", "n2"]
        assert all(answer == answers[0] for answer in answers)
        status, state = answers[0]
        assert status == 200
        assert state["headline"] == "One node can fail without loss."
        assert [row["state"] for row in state["nodes"]] == ["ready"] * 3
        await asyncio.sleep(0.05)
        assert len(asked) == 2, "without a viewer, no node is queried"


async def test_a_dead_node_is_named_and_the_others_are_shown() -> None:
    async with Cluster(3) as cluster:
        await cluster.down(1)
        _, state = await _ask(_console(cluster), "/console/state")
    assert not state["whole"]
    assert state["failures_tolerated"] == 0
    assert [row["state"] for row in state["nodes"]] == ["ready", "down", "ready"]
    assert state["headline"] == "All keys are available, but another node failure cannot be tolerated."
    assert state["missing"][0] == "n1 is not connected"
    assert len(state["reasons"]) == 1
    (remedy, *_) = state["remedies"]
    assert remedy["why"].startswith("Restart n1.")
    assert remedy["command"] == f"agi-dht replace n1 --connect {state['nodes'][0]['address']}"


async def test_too_few_nodes_gives_advice_to_add_one() -> None:
    async with Cluster(1) as cluster:
        _, state = await _ask(_console(cluster), "/console/state")
    assert [remedy["command"] for remedy in state["remedies"]] == ["agi-dht serve --peers n0:7000"]
    assert "start 2 more nodes" in state["remedies"][0]["why"]


async def test_keys_are_counted_by_prefix(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(5) as cluster:
        client = await cluster.client()
        await client.put_many({f"agent:{i}": b"x" * 100 for i in range(300)}, consistency="ALL")
        await client.put_many({"plan/1": b"1", "alone": b"2", "gone:1": b"3"}, consistency="ALL")
        await client.delete("gone:1", consistency="ALL")
        status, found = await _ask(_console(cluster), "/console/prefixes")
        assert status == 200
        assert not found["estimated"]
        rows = {row["prefix"]: row for row in found["prefixes"]}
        assert {prefix: row["keys"] for prefix, row in rows.items()} == {"agent:": 300, "plan/": 1, "": 1}
        assert 30_000 < rows["agent:"]["bytes"] < 60_000
        assert abs(rows["agent:"]["newest_ms"] - cluster.node(0).clock.wall_ms()) < 60_000
        monkeypatch.setattr("agi.core.dht.node.handlers.prefix_stats.KEYS_MAX", 20)
        _, found = await _ask(_console(cluster), "/console/prefixes")
        count = next(row["keys"] for row in found["prefixes"] if row["prefix"] == "agent:")
        assert found["estimated"]
        assert 150 < count < 600
        assert (await _ask(_console(cluster), "/console/prefixes", peer="10.0.0.7"))[0] == 403


async def test_chunks_count_under_the_prefix_of_their_value() -> None:
    async with Cluster(1) as cluster:
        await (await cluster.client()).put("model:7", bytes(9 << 20))
        _, found = await _ask(_console(cluster), "/console/prefixes")
    (row,) = found["prefixes"]
    assert (row["prefix"], row["keys"], row["bytes"] >> 20) == ("model:", 1, 9)


async def test_keys_without_a_prefix_are_listed_without_reading_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "KEYS_MAX", 3)
    async with Cluster(1) as cluster:
        others = [f"{prefix}{number}" for prefix in ("a:", "b/", "z:") for number in range(100)]
        await (await cluster.client()).put_many(dict.fromkeys(["a", "a;", "c", *others], b""))
        scans = cluster.node(0).metrics.operations["scan"]
        assert await _ask(_console(cluster), "/console/keys", "plain=1") == (
            200,
            {"keys": ["a", "a;", "c"], "next": ""},
        )
        assert 0 < cluster.node(0).metrics.operations["scan"] - scans <= 4


async def test_a_semaphore_shows_how_many_callers_wait() -> None:
    async with Cluster(1) as cluster:
        clients = [await cluster.client() for _ in range(3)]

        async def use(client: Any) -> None:
            async with client.semaphore("gpus", 1):
                pass

        async with clients[0].semaphore("gpus", 1):
            waiting = asyncio.gather(*(use(client) for client in clients for _ in range(4)))
            await asyncio.sleep(2)
            _, found = await _ask(_console(cluster), "/console/locks")
        await waiting
    assert sum(lock["waiting"] for lock in found["locks"]) == 12


@pytest.mark.real_time
async def test_a_remote_browser_is_sent_to_the_console_command_and_not_to_a_tunnel() -> None:
    async with Cluster(1) as cluster:
        server = HttpServer({}, pages=_console(cluster))
        await server.listen("127.0.0.1", 0)
        port = server.port
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"GET /console/keys HTTP/1.1\r\nhost: a\r\nvia: proxy\r\nconnection: close\r\n\r\n")
        answer = await reader.read()
        writer.close()
        await server.close()
    assert "`agi-dht console`" in answer.decode()
    assert "ssh" not in answer.decode()


async def test_a_dead_nodes_keys_are_counted_by_others() -> None:
    async with Cluster(3) as cluster:
        await (await cluster.client()).put_many({f"agent:{i}": b"x" for i in range(300)}, consistency="ALL")
        await cluster.down(1)
        _, found = await _ask(_console(cluster), "/console/prefixes")
    assert [(row["prefix"], row["keys"]) for row in found["prefixes"]] == [("agent:", 300)]
    assert not found["estimated"]


async def test_keys_under_a_prefix_are_paged_and_values_are_previewed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "KEYS_MAX", 2)
    monkeypatch.setattr(module, "PREVIEW_BYTES", 4)
    async with Cluster(3) as cluster:
        client = await cluster.client()
        console = _console(cluster)
        await client.put_many({f"plan:{i}": b"value \xff" for i in range(4)} | {"plan;": b"1", "pla": b"2"})
        await client.incr("plan:0n")
        seen = []
        after = ""
        for _ in range(9):
            status, page = await _ask(console, "/console/keys", f"prefix=plan:&after={after}")
            assert status == 200
            assert len(page["keys"]) <= 2
            seen += page["keys"]
            after = page["next"]
            if not after:
                break
        assert seen == ["plan:0", "plan:0n", "plan:1", "plan:2", "plan:3"]
        assert await _ask(console, "/console/value", "key=plan:1") == (200, {"value": "valu", "bytes": 7})
        assert await _ask(console, "/console/value", "key=plan:9") == (200, {"value": None, "bytes": 0})
        for path in ("/console/keys", "/console/value"):
            assert (await _ask(console, path, "key=plan:1", peer="10.0.0.7"))[0] == 403


async def test_hourly_history_aggregates_all_nodes() -> None:
    async with Cluster(3) as cluster:
        await until(lambda: all(node.stats._slots for node in cluster.living()))
        for place in range(3):
            cluster.node(place).client_calls.ended("get", 0.002, 10 * (place + 1))
        for clock in cluster.clocks:
            clock.ahead_ms += 10_000
        for node in cluster.living():
            node.stats.tick(CLOCK.monotonic() + 20)
        status, past = await _ask(_console(cluster), "/console/hour")
    assert status == 200
    assert past["slot_s"] == 10
    assert sum(past["reads_s"]) == 6.0, "60 reads in 10 s"
    assert 1 < max(filter(None, past["read_p99_ms"])) <= 2.5
    assert len({len(series) for series in past.values() if isinstance(series, list)}) == 1


async def test_a_key_is_shown_with_its_replicas() -> None:
    async with Cluster(3) as cluster:
        version = await (await cluster.client()).put("agent 42/ä", b"secret", consistency="ALL")
        console = _console(cluster)
        status, found = await _ask(console, "/console/key", "key=agent%2042/%C3%A4")
        assert status == 200
        assert found["key"] == "agent 42/ä"
        assert [(held["state"], held["version"]) for held in found["replicas"]] == [("live", str(version))] * 3
        assert "secret" not in str(found)
        assert (await _ask(console, "/console/key", "key="))[0] == 400
        assert (await _ask(console, "/console/key", "key=a", peer="10.0.0.7"))[0] == 403


async def test_the_key_view_long_polls_until_the_key_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(long_poll, "WAIT_S", 0.5)
    monkeypatch.setattr(long_poll, "KEEP_S", 1.0)
    async with Cluster(3) as cluster:
        client = await cluster.client()
        console = _console(cluster)
        _, first = await _ask(console, "/console/key", "key=k")
        (look,) = console._long_polls._watches.values()
        await until(lambda: look.until > 0)
        for number in range(3):
            waiting = [
                asyncio.create_task(_ask(console, "/console/key", f"key=k&seen={first['seen']}")) for _ in range(2)
            ]
            await asyncio.sleep(0)
            version = await client.put("k", b"%d" % number, consistency="ALL")
            (_, found), (_, other) = await asyncio.gather(*waiting)
            assert found["replicas"] == other["replicas"]
            assert found["seen"] != first["seen"]
            assert [held["version"] for held in found["replicas"]] == [str(version)] * 3
            first = found
        _, same = await _ask(console, "/console/key", f"key=k&seen={first['seen']}")
        assert same == first, "nothing has changed, so it comes later"
        await until(lambda: not console._long_polls._watches)
        await until(lambda: not any(len(node.feeds) for node in cluster.living()))


async def test_the_key_view_falls_back_to_polling_without_watches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agi.core.dht.watch.feeds.FEEDS_MAX", 0)
    async with Cluster(3) as cluster:
        console = _console(cluster)
        await _ask(console, "/console/key", "key=k")
        (look,) = console._long_polls._watches.values()
        await until(lambda: look.error)
        status, found = await _ask(console, "/console/key", "key=k")
        assert (status, found["seen"], len(found["replicas"])) == (200, "", 3)


async def test_collections_are_shown_with_what_each_node_keeps() -> None:
    async with Cluster(3) as cluster:
        console = _console(cluster)
        assert (await _ask(console, "/console/search"))[1] == {"indexes": []}
        notes = await (await cluster.client()).collection("notes:", dims=2)
        await notes.put("a", [1, 0])
        assert len(await notes.search([1, 0])) == 1
        await until(lambda: all(node.indexes.state() for node in cluster.living()))  # A search needs two of them.
        _, found = await _ask(console, "/console/search")
        assert [row["collection"] for row in found["indexes"]] == ["notes:"] * 3
        assert all(row["dims"] == 2 and row["skipped"] == 0 for row in found["indexes"])
        client = await cluster.client()
        await client.put_many({"vectors:idle:": b'{"dims": 5}', "vectors:other": b"not a definition"})
        await client.drop_collection("notes:")
        await until(lambda: not any(node.indexes.size_bytes for node in cluster.living()))
        (row,) = (await _ask(console, "/console/search"))[1]["indexes"]
        assert (row["collection"], row["dims"], row["node_id"]) == ("idle:", 5, "")
        assert (await _ask(console, "/console/search", headers={"host": "evil.example"}))[0] == 403


async def test_locks_are_shown_with_holder_and_waiters() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        other = await cluster.client()
        console = _console(cluster)
        assert (await _ask(console, "/console/locks"))[1] == {"locks": [], "all": True}

        async def wait_in_line() -> None:
            async with other.lock("nightly", ttl=5):
                pass

        async with client.lock("nightly", ttl=5):
            waiting = asyncio.create_task(wait_in_line())
            await until(lambda: any(node.coordinator.proposer.lock_queues.places for node in cluster.living()))
            _, found = await _ask(console, "/console/locks")
            (lock,) = found["locks"]
            assert (lock["name"], lock["lease_s"], lock["waiting"]) == ("nightly", 5, 1)
            assert lock["holder"]
            assert lock["renewed_s"] < 5
        await waiting
        assert (await _ask(console, "/console/locks", headers={"host": "evil.example"}))[0] == 403


@pytest.mark.parametrize(
    ("peer", "headers", "shown"),
    [
        ("127.0.0.1", {"host": "localhost:9000"}, True),
        ("127.0.0.1", {"host": "127.0.0.1"}, True),
        ("::1", {"host": "[::1]:9000"}, True),
        ("::1", {"host": "[::1]"}, True),
        ("::ffff:127.0.0.1", {"host": "LOCALHOST:9000"}, True),
        ("127.0.0.1", {"host": "evil.example:9000"}, False),
        ("127.0.0.1", {"host": "localhost.evil.example"}, False),
        ("127.0.0.1", {}, False),
        ("127.0.0.1", {"host": "localhost", "x-forwarded-for": "10.0.0.7"}, False),
        ("10.0.0.7", {"host": "localhost:9000"}, False),
        ("fe80::1%eth0", {"host": "localhost"}, False),
        ("", {"host": "localhost"}, False),
    ],
)
def test_keys_are_only_for_browsers_on_this_machine(peer: str, headers: dict[str, str], shown: bool) -> None:
    assert (refused(PageRequest("/console/key", "", headers, peer)) == "") == shown


@pytest.mark.parametrize(
    ("peer", "host", "shown"),
    [("10.0.0.5", "dht-1:7000", True), ("10.0.0.7", "dht-1:7000", False), ("10.0.0.5", "evil.example:7000", False)],
)
def test_the_nodes_machine_sees_keys_at_the_advertised_address(peer: str, host: str, shown: bool) -> None:
    request = PageRequest("/console/key", "", {"host": host}, peer, reached="10.0.0.5")
    assert (refused(request, "dht-1:7000") == "") == shown


class _Stuck:
    """A source that never answers."""

    def follow(self, *about: object) -> None:
        raise AssertionError

    async def topology(self) -> dict[str, Any]:
        await asyncio.Event().wait()
        raise AssertionError


@pytest.mark.real_time
async def test_probes_are_answered_while_viewers_take_all_connections() -> None:
    async def healthz() -> Answer:
        return Answer(b"ok")

    console = Console(_Stuck(), CLOCK)  # type: ignore[arg-type]  # it needs no other answer
    server = HttpServer({"/healthz": healthz}, pages=console)
    await server.listen("127.0.0.1", 0)
    viewers = [await asyncio.open_connection("127.0.0.1", server.port) for _ in range(CONNECTIONS_MAX)]
    lines = [asyncio.create_task(reader.readline()) for reader, _ in viewers]
    try:
        for _, writer in viewers:
            writer.write(b"GET /console/state HTTP/1.1\r\nhost: localhost\r\n\r\n")
        answers = asyncio.as_completed(lines)  # The system decides which requests are read first.
        busy = [await next(answers) for _ in range(CONNECTIONS_MAX - WAITING_MAX)]
        assert all(b" 503 " in line for line in busy)
        async with asyncio.timeout(HANG_S):
            reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
            writer.write(b"GET /healthz HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n")
            assert b" 200 " in await reader.readline()
        writer.close()
    finally:
        for _, each in viewers:
            each.close()
        await server.close()
        await asyncio.wait(lines)


async def test_an_error_is_reported_and_not_cached(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(1, factor=1) as cluster:
        source = NodeSource(cluster.node(0))
        console = Console(source, CLOCK)
        topology = source.topology

        async def fails() -> dict[str, Any]:
            raise Unavailable("nobody is there")

        monkeypatch.setattr(source, "topology", fails)
        assert await _ask(console, "/console/state") == (503, {"error": "nobody is there"})
        monkeypatch.setattr(source, "topology", topology)
        assert (await _ask(console, "/console/state"))[0] == 200


async def test_ring_shares_and_slow_requests_are_shown() -> None:
    async with Cluster(3, settings={"dht.observability.slow_request_ms": 1}) as cluster:
        cluster.rule(lambda src, dst, message: (0.02,) if src == "n0" and not isinstance(message, Query) else None)
        await (await cluster.client(0, coordinated=True)).put("k", b"v", consistency="ALL")
        console = _console(cluster)
        _, ring = await _ask(console, "/console/ring")
        _, slow = await _ask(console, "/console/slow")
    assert sum(row["first"] for row in ring["ring"]) == pytest.approx(1)
    assert [row["held"] for row in ring["ring"]] == pytest.approx([1, 1, 1])
    assert any(row["kind"] == "Put" and row["keys"] == 1 and row["ms"] >= 1 for row in slow["slow"])


async def test_the_page_is_small_and_needs_no_other_host() -> None:
    async with Cluster(1, factor=1) as cluster:
        console = _console(cluster)
        size = 0
        for path in sorted(console._files):
            answer = await console(PageRequest(path, "", {}, "10.0.0.7"))
            assert answer is not None
            assert answer.status == 200
            policy = dict(answer.headers)["content-security-policy"]
            assert policy.startswith("default-src 'self'")
            size += len(answer.body)
            assert b"http://" not in answer.body.replace(b"http://www.w3.org/", b"")
            assert b"https://" not in answer.body
        assert await console(PageRequest("/console/../console.py", "", {}, "127.0.0.1")) is None
    assert size < 100_000
    assert module._PAGE.name == "page"


async def test_finished_queues_do_not_hide_a_waiting_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agi.core.dht.node.queue_stats.FINISHED_MAX", 1)
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        for name in "abz":
            await client.queue(name).add(b"job")
            job = await client.queue(name).take() if name != "z" else None
            if job:
                await job.done()
        await cluster.node(0).queue_stats.poll()
        assert [(queue.name, queue.waiting) for queue in cluster.node(0).queue_stats.found] == [("a", 0), ("z", 1)]


async def test_users_see_only_the_queues_that_they_may_read(monkeypatch: pytest.MonkeyPatch) -> None:
    ann = Principal("dht", "user", "ann")
    permissions = Permissions(read=(b"queue:anns:",))
    monkeypatch.setattr(NodeSource, "reads", lambda self, who, key: permissions.reads(key))
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        node = cluster.node(0)
        for name in ("anns", "secret"):
            await client.queue(name).add(b"job")
        await node.queue_stats.poll()
        request = PageRequest("/console/queues", "", LOCAL, "127.0.0.1", ann)
        page = await _console(cluster)(request)
        session = PeerSession("client", "c", "", False, ann, permissions)
        assert page is not None
        reply, _ = await node.queries._try_answer(session, Query(1, "queues", 1000))
        for body in (page.body, (await _metrics(node, request)).body, reply):
            assert b"anns" in body
            assert b"secret" not in body


async def test_a_listing_does_not_reveal_the_names_of_tree_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "KEYS_MAX", 1)
    permissions = Permissions(read=(b"resp:a", b"z"))
    monkeypatch.setattr(console_viewer, "LISTING_TIME_LIMIT_S", -1)  # Every page ends the search.
    monkeypatch.setattr(NodeSource, "reads", lambda self, who, key: permissions.reads(key))
    monkeypatch.setattr(NodeSource, "readable", lambda self, who: permissions.readable)
    async with Cluster(1, factor=1) as cluster:
        await (await cluster.client()).put_many({f"resp:node:secret:{number}": b"" for number in range(3)})
        for prefix in ("", "resp:", "resp:node:"):
            bodies = set()
            for after in ("", "resp:node:secret:0", "resp:node:secret:9"):
                query = f"prefix={prefix}&after={after}"
                request = PageRequest("/console/keys", query, LOCAL, "127.0.0.1", Principal("dht", "user", "ann"))
                page = await _console(cluster)(request)
                assert page is not None
                assert b"next" in page.body
                assert b"secret" not in page.body
                bodies |= {page.body} if after else set()
            assert len(bodies) == 1, "the paging tells whether a guess is too high"


async def test_each_queue_is_counted_by_exactly_one_node() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await client.queue("big jobs").add_many([b"job"] * 200)
        await client.queue("late").add(b"job", delay=100)
        assert await client.queue("big jobs").take() is not None
        await client.put("queue:", b"foreign data")
        await client.put("queue:strange", b"another one")
        for place in range(3):
            await cluster.node(place).queue_stats.poll()
        _, told = await _ask(_console(cluster), "/console/queues")
        found = [(queue["name"], queue["waiting"], queue["running"], queue["delayed"]) for queue in told["queues"]]
        assert found == [("big jobs", 199, 1, 0), ("late", 0, 0, 1)]
        names = [queue.name for place in range(3) for queue in cluster.node(place).queue_stats.found]
        assert sorted(names) == ["big jobs", "late"]
