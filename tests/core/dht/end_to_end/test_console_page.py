"""Loads the console in a headless browser, and checks the rendered text."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import sys
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from unittest import mock
from urllib.parse import quote

import pytest
from certificates import Certificates
from cluster import CLOCK, LOST, Cluster
from end_to_end import browser_support
from end_to_end.browser_support import BROWSER, FLAGS
from queues.runs_support import Agents, eventually
from waiting import HANG_S

from agi.core.dht.client import DHTClient
from agi.core.dht.local import LocalCluster
from agi.core.dht.node.http import console, console_jobs, long_poll
from agi.core.dht.node.http.console_source import NodeSource
from agi.core.dht.node.http.server import HttpServer
from agi.core.dht.protocol.access import Principal
from agi.core.dht.protocol.roles import Role, RoleCommand, pack

DUMP = ("--enable-logging=stderr", "--virtual-time-budget=5000", "--dump-dom")
WAIT_S = 60.0


async def _seen(page: str, profile: Path) -> tuple[str, str]:
    """Returns the page as the browser shows it after some seconds, and what the browser logged."""
    assert BROWSER is not None
    # As root the browser does not start with its sandbox.
    more = ("--no-sandbox",) if os.geteuid() == 0 else ()
    process = await asyncio.create_subprocess_exec(
        BROWSER,
        *FLAGS,
        *DUMP,
        *more,
        f"--user-data-dir={profile}",
        page,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    try:
        async with asyncio.timeout(WAIT_S):
            out, log = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    return out.decode(), "\n".join(line for line in log.decode().splitlines() if "CONSOLE" in line)


@pytest.mark.long
@pytest.mark.skipif(BROWSER is None, reason="there is no Chromium")
@pytest.mark.timeout(300)  # It starts a browser for each view.
async def test_every_view_shows_its_metrics(tmp_path: Path) -> None:
    expected = {
        "overview": ("One node can fail without loss.", "reads per second", "n2"),
        "replication": ("None in progress.", "pending hints", "Garbage collection", "normal"),
        "keys": ("list/plan%3A",),
        "list/plan%3A": ("Keys that begin with", "key/plan%3A7"),
        "key/plan%3A7": ("One key and its replicas", "<input", "plan:7 has token", "<pre>"),
        "slow": ("Slow requests",),
        "locks": ("No locks are held.",),
        "ring": ("100.0 %",),
    }
    async with LocalCluster(3, tmp_path, storage="memory") as cluster, DHTClient() as client:
        await client.connect(cluster.addresses)
        await client.wait_healthy()
        members = (await client.topology())["members"]
        version = await client.put("plan:7", b"x", consistency="ALL")

        async def change() -> None:
            """Requests for the key are long polls, during which the browser's virtual time is paused."""
            while True:
                await asyncio.sleep(0.1)
                await client.put("plan:7", b"y", consistency="ALL")

        changes = asyncio.create_task(change())
        page = f"http://127.0.0.1:{members[0]['http_address'].rpartition(':')[2]}/"
        for view, texts in expected.items():
            shown, complaints = await _seen(f"{page}#{view}", tmp_path / view.partition("/")[0])
            assert complaints == ""
            assert [text for text in texts if text not in shown] == [], shown
            assert 'aria-current="page"' in shown
            assert 'role="status"' in shown
            assert str(version) not in shown, "a key's page shows its newest version"
        changes.cancel()


class Tab(browser_support.Tab):
    """A tab that shows the console."""

    server: HttpServer | None = None

    async def click(self, text: str) -> None:
        """Clicks the link or button with this text."""
        found = f"[...document.querySelectorAll('a, button')].find((each) => each.innerText === {json.dumps(text)})"
        confirm = "window.confirm = (question) => window.asked = question"
        assert await self.run(f"{confirm}; {found}.focus({{preventScroll: true}}); {found}.click(); true"), text

    async def resize(self, width: int) -> None:
        await self.call(
            "Emulation.setDeviceMetricsOverride", width=width, height=600, deviceScaleFactor=1, mobile=False
        )

    async def paste(self, command: str) -> None:
        """Runs the command that the page shows in a shell."""
        found = f"[...document.querySelectorAll('code')].find((each) => each.innerText.includes({json.dumps(command)}))"
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        shell = await asyncio.create_subprocess_shell(
            await self.run(f"{found}.innerText"), env=os.environ | {"PATH": path}
        )
        assert await asyncio.wait_for(shell.wait(), HANG_S) == 0

    async def enter(self, text: str) -> None:
        """Types into the view's text field, and submits its form."""
        await self.run("document.querySelector('input').select()")
        await self.call("Input.insertText", text=text)
        await self.run("document.querySelector('form').requestSubmit()")

    async def type(self, text: str) -> None:
        """Replaces the text of the focused field, and presses Enter."""
        await self.run("document.activeElement.select()")
        await self.call("Input.insertText", text=text)
        await self.press_enter()

    async def press_enter(self) -> None:
        for kind in ("keyDown", "keyUp"):
            await self.call("Input.dispatchKeyEvent", type=kind, key="Enter", windowsVirtualKeyCode=13, text="\r")

    async def reload(self) -> None:
        await self.run("document.querySelector('main').remove(); location.reload()")

    async def shows(self, view: str | None, *texts: str) -> str:
        """Follows a link to a view, or stays for None. Returns the view's text once it contains all of `texts`."""
        until = CLOCK.monotonic() + WAIT_S
        turn = 0
        while True:
            if view is not None and turn % 50 == 0:  # Some views poll rarely.
                await self.run(f"location.hash = {json.dumps(view)}; dispatchEvent(new Event('hashchange'))")
            await asyncio.sleep(0.05)
            shown = await self.run("document.querySelector('main')?.innerText") or ""
            turn = turn + 1
            if all(text in shown for text in texts):
                return shown
            assert CLOCK.monotonic() < until, f"{view} lacks one of {texts}: {shown}"


@contextlib.asynccontextmanager
async def _tab(cluster: Cluster, profile: Path, who: Principal | None = None) -> AsyncIterator[Tab]:
    """Opens the console of the cluster's first node, as if the browser had the certificate of `who`."""
    pages = console.Console(NodeSource(cluster.node(0)), CLOCK)
    server = HttpServer(
        {},
        pages=lambda request: pages(replace(request, who=who)),
        actions=lambda request: pages.answer_post(replace(request, who=who)),
    )
    await server.listen("127.0.0.1", 0)
    try:
        async with _browser(f"http://127.0.0.1:{server.port}/", profile) as tab:
            tab.server = server
            yield tab
    finally:
        await server.close()


@contextlib.asynccontextmanager
async def _browser(url: str, profile: Path) -> AsyncIterator[Tab]:
    async with browser_support.browser(url, profile, Tab) as tab:
        await tab.resize(1280)
        await tab.shows(None, "reads per second")
        yield tab


ORDER = '{"customer":731904462018837261,"price":10.10,"a":[],"a":"x, \\"y\\""}'
PANELS = {
    # view: its text on an empty store, without a quorum, and beyond its page size after the outage
    "keys": ("There are no keys.", "order:", "more prefixes are not shown"),
    "list/order%3A": ("There are none.", "Unknown: ", "Next"),
    "key/order%3A1": ("No replica holds this key.", "Value\n\nUnknown: ", ORDER),
    "key/other": ("No replica holds this key.", "The others did not answer.", "The key has no value."),
    "locks": ("No locks are held.", "Unknown: ", "More locks may be held."),
    "queues": ("There are none.", "no data from n1, n2", "2 more queues are not shown"),
    "search": ("No collections.", "Unknown: ", "notes:"),
    "slow": ("None since the nodes started.", "no data from n1, n2", "Only the latest 1 are shown."),
    "replication": ("None in progress.", "n2\tunknown\tunknown\tunknown\tunknown", "n2\tnone\t"),
    "overview": ("replication lag\n0 s", "These figures do not count n1, n2.", "n2\t✓ ready"),
}


@pytest.mark.long
@pytest.mark.skipif(BROWSER is None, reason="there is no Chromium")
@pytest.mark.timeout(300)
async def test_every_view_distinguishes_empty_unknown_stale_and_truncated_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("LOCKS_MAX", "KEYS_MAX", "PREFIXES_MAX", "QUEUES_MAX", "SLOW_MAX"):
        monkeypatch.setattr(console, name, 1)
    for name in ("FRESH_S", "PREFIXES_S", "OLD_S"):
        monkeypatch.setattr(console, name, 0)
    monkeypatch.setattr(long_poll, "WAIT_S", 0.2)
    settings = {"dht.observability.slow_request_ms": 60_000}
    async with Cluster(3, settings=settings) as cluster, _tab(cluster, tmp_path) as tab:
        client = await cluster.client(timeout=WAIT_S)
        for node in cluster.living():
            await node.queue_stats.poll()
        for view, (empty, _, _) in PANELS.items():
            await tab.shows(view, empty)

        await client.put_many({f"order:{number}": ORDER.encode() for number in range(1, 9)}, consistency="ALL")
        await client.collection("notes:", dims=2)
        await tab.shows("locks", "No locks are held.")
        await cluster.down(1)
        await cluster.down(2)
        assert "No locks are held." not in await tab.shows(None, "Stale, from ")
        for view, (empty, cut_off, _) in PANELS.items():
            shown = await tab.shows(view, cut_off)
            assert "agree" not in shown
            assert empty not in shown or view == "replication"  # Each node knows of a membership change.

        await cluster.up(1)
        await cluster.up(2)
        for name in "abc":
            await client.queue(name).add(b"job")
        cluster.node(0).metrics.slow.extend([(1, "Put", 1, 1, "trace")] * 2)
        async with client.lock("a", ttl=600), client.lock("b", ttl=600):
            for node in cluster.living():
                await node.queue_stats.poll()
            for view, (_, _, more) in PANELS.items():
                await tab.shows(view, more)

        shown = await tab.shows("overview", "Calls per second")
        assert shown.index("reads per second") < shown.index("Calls per second") < shown.index("Nodes")
        await tab.shows("key/order%3A1", ORDER)
        await tab.run("document.querySelector('pre + p button').click()")
        await tab.shows(
            None, '{\n  "customer": 731904462018837261,\n  "price": 10.10,\n  "a": [],\n  "a": "x, \\"y\\""\n}'
        )


@pytest.mark.long
@pytest.mark.skipif(BROWSER is None, reason="there is no Chromium")
@pytest.mark.timeout(300)
async def test_a_button_cancels_a_job(tmp_path: Path) -> None:
    async with Cluster(1) as cluster, _tab(cluster, tmp_path) as tab:
        handle = await (await cluster.client(timeout=WAIT_S)).queue("a/b").submit(b"job")
        await tab.shows("jobs/a%2Fb", handle.id, "Cancel")
        await tab.run("window.confirm = () => true; document.querySelector('td button').click()")
        await tab.shows(None, "\tcancelled\t")
        assert (await handle.status()).state == "cancelled"


@pytest.mark.long
@pytest.mark.skipif(BROWSER is None, reason="there is no Chromium")
@pytest.mark.timeout(300)
async def test_a_queues_page_shows_added_jobs_and_a_collection_is_counted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("agi.core.dht.node.http.console_search.HITS_MAX", 7)
    async with Cluster(4) as cluster, _tab(cluster, tmp_path) as tab:
        client = await cluster.client(timeout=WAIT_S)
        queue = client.queue("frames", tries=1)
        await queue.add_many([b"a.png", b"b.png", b"c.png"])
        await queue.add(b"d.png", delay=3600)
        failed, running = [await queue.take(timeout=WAIT_S) for _ in range(2)]
        assert failed is not None
        assert running is not None
        await failed.fail("no such file")
        await queue.pause()
        await tab.shows("queues", "frames paused")
        await tab.click("frames")
        await tab.shows(None, running.id, "a.png", "no such file", "b.png", "c.png", "d.png", "due in 60 min")

        notes = await client.collection("notes:", dims=1)
        await asyncio.gather(*(notes.put(str(number), [1]) for number in range(30)))
        await client.put("notes:plain", b"no item")
        await tab.shows("search", "not counted")
        await tab.click("Count")
        await tab.shows(None, "\t30 at ")


@pytest.mark.long
@pytest.mark.skipif(BROWSER is None, reason="there is no Chromium")
@pytest.mark.timeout(300)
async def test_the_search_box_searches_the_chosen_collection_each_time(tmp_path: Path) -> None:
    async with Cluster(1) as cluster, _tab(cluster, tmp_path) as tab:
        client = await cluster.client(timeout=WAIT_S)
        first, second = [await client.collection(name, language="simple") for name in ("first:", "second:")]
        await client.collection("embeddings:", dims=1)  # If it were offered, the second choice would be `first:`.
        await first.put("wrong", text="tea")
        await tab.shows("search", "first:", "second:")
        await tab.run("""
            const form = document.querySelector('form[role=search]'), [list, box] = form.elements;
            list.selectedIndex = 1; list.dispatchEvent(new Event('change'));
            box.value = 'tea'; box.dispatchEvent(new Event('input'));
        """)
        for key in ("green", "black"):
            await second.put(key, text="tea")
            await tab.run("form.requestSubmit()")
            assert "wrong" not in await tab.shows(None, f"second:{key}")


@pytest.mark.long
@pytest.mark.skipif(BROWSER is None, reason="there is no Chromium")
@pytest.mark.timeout(300)
async def test_the_address_holds_the_page_the_filter_and_the_query(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(console, "KEYS_MAX", 1)
    async with Cluster(1) as cluster, _tab(cluster, tmp_path) as tab:
        client = await cluster.client(timeout=WAIT_S)
        await client.put_many({f"a/b?c&{name}": number.to_bytes(8) for number, name in enumerate(("one", "two"), 1)})
        await client.put("alone", b"")
        await tab.shows("keys", "no colon or slash")
        await tab.click("no colon or slash")
        await tab.shows(None, "alone")
        await tab.enter("a/b?")
        await tab.shows(None, "a/b?c&one")
        await tab.click("Next")
        await tab.shows(None, "a/b?c&two")
        await tab.click("a/b?c&two")
        await tab.shows(None, "00 00 00 00 00 00 00 02")
        for step, text in [("back", "First"), ("back", "a/b?c&one"), ("back", "alone"), ("forward", "a/b?c&one")]:
            await tab.run(f"history.{step}()")
            await tab.shows(None, text)
            await tab.reload()
            await tab.shows(None, text)

        notes = await client.collection("notes:", language="simple")
        await notes.put("a", value=b"green tea", fields={"year": 2026}, text="tea")
        await tab.shows("search", "Keywords")
        await tab.enter("tea")
        await tab.reload()
        await tab.shows(None, "green tea", "year: 2026")
        await tab.click("notes:a")
        await tab.shows(None, "An item of a collection", "green tea", "year: 2026")

        await client.queue("q").submit(b"job")
        await tab.shows("jobs/q", "Cancel")
        await tab.run("list = document.querySelector('select'); list.value = 'done'")
        await tab.run("list.dispatchEvent(new Event('change'))")
        await tab.reload()
        await tab.shows(None, "There are none.")
        assert await tab.run("document.querySelector('select').value") == "done"
        assert "Pause" not in await tab.shows("jobs/mistyped", "there is no queue 'mistyped'")


@pytest.mark.long
@pytest.mark.skipif(BROWSER is None, reason="there is no Chromium")
@pytest.mark.timeout(300)
async def test_a_refused_action_is_explained_in_its_row(tmp_path: Path) -> None:
    reader = Principal("dht", "user", "ann", ("reader",))
    async with Cluster(1, certificates=Certificates(tmp_path)) as cluster, _tab(cluster, tmp_path / "a", reader) as tab:
        handle = await (await cluster.client(timeout=WAIT_S)).queue("q").submit(b"job")
        await tab.shows("jobs/q", handle.id)
        await tab.click("Cancel")
        await tab.shows(None, "Not confirmed: ")
        assert handle.id in await tab.run("document.querySelector('[role=alert]').closest('tr').innerText")


@pytest.mark.long
@pytest.mark.skipif(BROWSER is None, reason="there is no Chromium")
@pytest.mark.timeout(300)
async def test_the_page_names_its_dead_node_and_links_to_the_others(tmp_path: Path) -> None:
    async with Cluster(3) as cluster, _tab(cluster, tmp_path) as tab:
        with mock.patch.object(type(cluster.node(0)), "untried_peers", ["n1"]):
            await tab.until("document.querySelector('h1').innerText.includes('Node n0 is starting.')")
        await tab.shows("ring", "n2")
        assert tab.server is not None
        await tab.server.close()
        await tab.shows(None, "Stale, from ")
        until = CLOCK.monotonic() + WAIT_S
        while "Node n0, which serves" not in await tab.run("document.querySelector('h1').innerText"):
            assert CLOCK.monotonic() < until
            await asyncio.sleep(0.05)
        links = await tab.run("[...document.querySelectorAll('header a')].join(' ')")
        assert links.split() == [f"http://{cluster.node(place).address}/#ring" for place in (1, 2)]


@pytest.mark.long
@pytest.mark.skipif(BROWSER is None, reason="there is no Chromium")
@pytest.mark.timeout(300)
async def test_a_campaign_is_explained_by_its_keys_while_a_node_joins(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(console_jobs, "RECORDS_MAX", 20)
    async with Cluster(3) as cluster, _tab(cluster, tmp_path) as tab:
        client = await cluster.client(timeout=WAIT_S)
        film, sound = client.queue("film"), client.queue("sound")
        names = [f"frame {number}" for number in range(100)]
        frames = await film.submit_many([b""] * 100, keys=names)
        score = await sound.submit(b"", key="score")
        trailer = await film.submit(b"", key="trailer", after=[*frames[:2], score])
        broken = max(frames[2:], key=lambda each: each.id)
        movie = await film.submit(b"", key="movie", after=frames)
        await film.submit(b"", key="premiere", after=[movie])
        for _ in frames:
            job = await film.take(timeout=WAIT_S)
            await (job.fail("out of paint", retry=False) if job.id == broken.id else job.done())
        cluster.rule(lambda _, target, message: LOST if target == "n3" and _is_copy(message) else None)
        await cluster.add(wait=False)
        await tab.shows("replication", "In progress")

        await tab.shows("jobs/film", "trailer", "waits for\nscore in sound, waiting")
        await tab.shows("jobs/film?state=failed", broken.id, "premiere")
        await tab.enter("premiere")
        await tab.shows(None, "A job of", "Show the cause", repr(names[frames.index(broken)]))
        await tab.click("Show the cause")
        await tab.shows(None, broken.id, "out of paint", "To retry it:")
        await tab.enter("frame 100")
        await tab.shows(None, "no job with the id or key 'frame 100'")
        await tab.enter(trailer.id)
        await tab.shows(None, "trailer", "score in sound")
        await tab.click("score")
        await tab.shows(None, "A job of sound", "Cancel")
        await tab.click("Cancel")
        await tab.shows(None, "\tcancelled\t")
        assert await tab.run("asked") == "Cancel job “score”?"
        assert (await client.topology())["in_transition"]


def _is_copy(message: object) -> bool:
    return type(message).__name__.startswith(("Arc", "Tree"))


@pytest.mark.long
@pytest.mark.skipif(BROWSER is None, reason="there is no Chromium")
@pytest.mark.timeout(300)
async def test_a_restricted_role_sees_no_key_of_another_queue(tmp_path: Path) -> None:
    who = Principal("dht", "user", "ann", ("film",))
    async with Cluster(1, certificates=Certificates(tmp_path)) as cluster:
        client = await cluster.client(timeout=WAIT_S)
        role = Role(("queue:film:",), ("queue:film:",), ())
        await client._core.live().query("n0", "access", pack(RoleCommand("set", "film", role)))
        hidden = await client.queue("sound").submit(b"", key="secret")
        frame = await client.queue("film").submit(b"", key="frame")
        await client.queue("film").submit(b"", key="trailer", after=[hidden, frame])
        async with _tab(cluster, tmp_path / "a", who) as tab:
            for view in ("jobs/film", "job/film?name=trailer"):
                shown = await tab.shows(view, "frame in film, waiting", f"{hidden.id} in sound, which you may not read")
                assert "secret" not in shown
            assert "secret" not in await tab.shows(f"job/sound?name={hidden.id}", "may not read this key")


@pytest.mark.long
@pytest.mark.skipif(BROWSER is None, reason="there is no Chromium")
@pytest.mark.timeout(300)
async def test_commands_can_be_pasted_and_a_restart_raises_no_alarm(tmp_path: Path) -> None:
    async with LocalCluster(3, tmp_path) as cluster, DHTClient(timeout=WAIT_S) as client:
        await client.connect(cluster.addresses)
        await client.wait_healthy()
        async with _browser(f"http://{cluster.addresses[0]}/", tmp_path / "profile") as tab:
            queue = client.queue("-it's $HOME")
            await queue.add_many([b"first", b"second"])
            await queue.submit(b"", key="third")
            jobs = [await queue.take(timeout=WAIT_S) for _ in range(3)]
            for job in jobs:
                await job.fail("broken", retry=False)
            page = quote(queue.name, safe="")
            for left, job in ((2, jobs[0]), (1, jobs[2])):
                await tab.shows(f"job/{page}?name={job.id}", job.id, "To retry it")
                await tab.paste("--retry ")
                assert (await queue.status()).dead == left
            await tab.shows(f"jobs/{page}", "To retry all")
            await tab.paste("--retry-dead")
            assert (await queue.status()).waiting == 3
            await tab.shows("keys", "For exact sizes")
            await tab.paste("agi-dht du")

            await tab.run("""
                window.answers = [];
                (async () => {
                    for (;;) await fetch('console/state')
                        .then(async (each) => answers.push(await each.text()), () => {})
                        .then(() => new Promise((resolve) => setTimeout(resolve, 2)));
                })();
            """)
            for _ in range(2):
                await cluster.kill(0)
                await tab.until("document.querySelector('h1').innerText.includes('is not responding')")
                await cluster.start_node(0)
                await tab.until("document.querySelector('h1').innerText.includes('can fail without loss')")
            answers = set((await tab.run("[...new Set(answers)].join('\\n')")).splitlines())
            assert [
                text for text in answers if any(word in text for word in ("no quorum", "Too many", "--lost", "replace"))
            ] == []


@pytest.mark.long
@pytest.mark.skipif(BROWSER is None, reason="there is no Chromium")
@pytest.mark.timeout(300)
async def test_sizes_order_and_position_are_shown_and_kept(tmp_path: Path) -> None:
    async with Cluster(1) as cluster, _tab(cluster, tmp_path) as tab:
        client = await cluster.client(timeout=WAIT_S)
        await client.put("models:large", bytes(20 << 20))
        await client.put_many({f"p{prefix}:{key}": b"x" for prefix in range(250) for key in range(3)})
        await client.put("p0:brief", b"x", 0.05)
        await tab.shows("key/models%3Alarge", "live", "\t20 MiB\tnever")
        assert "never" not in await tab.shows("key/p0%3Abrief", "The key has no value.")

        await tab.resize(375)
        await tab.shows("keys", "more prefixes are not shown")
        assert await tab.run("[...document.querySelectorAll('th button')].every((each) => each.offsetWidth)")
        await tab.click("size")
        is_sorted = "document.querySelector('tbody a')?.innerText === 'models:'"
        await tab.until(is_sorted)
        await tab.run("scrollTo(0, 3000)")
        await tab.click("models:")
        await tab.shows(None, "models:large")
        for step in ("history.back()", "document.querySelector('main').remove(); location.reload()"):
            await tab.until("history.state?.scroll === 3000 || !location.hash.includes('sort')")
            await tab.run(step)
            await tab.until(f"{is_sorted} && scrollY === 3000")


@pytest.mark.long
@pytest.mark.skipif(BROWSER is None, reason="there is no Chromium")
@pytest.mark.timeout(300)
async def test_errors_and_actions_hold_up_at_any_width(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(1) as cluster, _tab(cluster, tmp_path) as tab:
        queue = (await cluster.client(timeout=WAIT_S)).queue("q")
        await queue.submit(b"x" * 100, key="a long key " * 8)
        await (await queue.take(timeout=WAIT_S)).fail("a long error " * 60 + "its end", retry=False)
        first, second = await queue.submit_many([b"y" * 100] * 2, keys=["first", "second"])
        await queue.submit(b"", key="join", after=[first, second])
        await queue.submit(b"", key="long " * 9, delay=3600)
        assert "its end" not in await tab.shows("jobs/q", "a long error", "waits for")
        fits = "(each) => each.offsetWidth && each.getBoundingClientRect().right <= innerWidth"
        for width in (375, 600, 768, 960, 1101):
            await tab.resize(width)
            assert await tab.run(f"[...document.querySelectorAll('td button, td summary')].every({fits})"), width
        await tab.run("document.querySelector('td summary').click()")
        await tab.shows(None, "its end")

        await tab.click("Pause the queue")
        await tab.until("document.activeElement.innerText === 'Resume the queue'")
        await tab.click("Cancel")
        await tab.until(f"document.activeElement.parentNode.dataset.job === '{first.id}'")

        with monkeypatch.context() as patch:
            patch.setattr(console, "JOBS_TIMEOUT_S", 0)
            await tab.click("Cancel")
            await tab.shows(None, "Not confirmed")
        await second.cancel()
        await tab.until("!document.body.innerText.includes('Not confirmed')")


MARKUP = "<img src=x onerror=alert(1)><b>bold</b>"
FOCUSED = "document.activeElement"
OVERFLOWING = """[document.documentElement, ...document.querySelectorAll('.frame')]
    .filter((each) => each.scrollWidth > each.clientWidth).length"""


@pytest.mark.long
@pytest.mark.skipif(BROWSER is None, reason="there is no Chromium")
@pytest.mark.timeout(300)
async def test_a_run_is_cancelled_resumed_and_answered(tmp_path: Path) -> None:
    async with Cluster(1) as cluster, _tab(cluster, tmp_path) as tab:
        agents = Agents(None, cluster, await cluster.client(timeout=WAIT_S))
        agents.broken |= {"plan", "slow"}

        async def agent(job, tools):
            await job.step(f"plan {MARKUP}", agents.do, "plan")
            await job.gather("research", tools, queue=agents.tools)
            return await job.ask(f"publish {MARKUP}?", f"Dear {MARKUP},\nhello.", timeout=3600)

        agents.serve(agent)
        run = await agents.runs.submit(["quick", "slow"], key="report")
        await tab.shows("job/runs?name=report", "dead")
        agents.broken.remove("plan")
        agents.log.clear()
        await tab.click("Retry")
        await tab.shows(None, "A run of", f"plan {MARKUP}", "gather: 2 jobs", "in tools, running")
        await tab.click("Cancel with children")
        assert await tab.run("asked") == "Cancel job “report” and its unfinished children?"
        await tab.shows(None, "research\ttools\tcancelled")
        await tab.until(f"{FOCUSED}.innerText === 'report'")

        async def has_closed_gate() -> bool:
            return not [key async for key in agents.client.iterate_keys("queue:runs:job-pending:")]

        await eventually(has_closed_gate)
        agents.broken.clear()
        await tab.click("Resume")
        await tab.shows(None, f"Question publish {MARKUP}?", f"Dear {MARKUP},\nhello.", "60 min left")
        await tab.run("document.querySelector('.question input').focus()")
        await tab.type("yes")
        await tab.shows(None, "an answer must be JSON")
        with mock.patch.object(console.JobPage, "of", side_effect=TimeoutError):
            await tab.shows(None, "Stale, from ")
        await tab.until("!document.querySelector('.stale')")
        assert await tab.run(f"{FOCUSED}.value") == "yes"
        await tab.type(json.dumps(MARKUP))
        await tab.until(f"{FOCUSED}.innerText.startsWith('Answered')")
        assert await run.result(WAIT_S) == MARKUP
        await tab.shows(None, f'Result\n"{MARKUP}"')
        assert agents.log.count("plan") == agents.log.count("quick") == 1
        assert await tab.run("document.querySelectorAll('main img, main b').length") == 0
        await agents.stop()


@pytest.mark.long
@pytest.mark.skipif(BROWSER is None, reason="there is no Chromium")
@pytest.mark.timeout(300)
async def test_every_table_fits_the_window_and_shows_text_as_text(tmp_path: Path) -> None:
    async with Cluster(3) as cluster, _tab(cluster, tmp_path) as tab:
        client = await cluster.client(timeout=WAIT_S)
        await client.queue("renderings of the night").add(MARKUP.encode())
        approval = await client.queue("approvals").submit(b"refund 7", delay=7200)
        await client.queue("tenants").submit_many([b""] * 2, group=MARKUP)
        await client.stream(MARKUP).append_many([b"long " * 200, MARKUP.encode()])
        for node in cluster.living():
            await node.queue_stats.poll()
        views = {
            "overview": ("n2", "disk free"),
            "replication": ("n2",),
            "queues": ("renderings",),
            "jobs/tenants": ("Groups", f"{MARKUP}\t2\t0"),
            "locks": ("nightly/report",),
            f"job/approvals?name={approval.id}": ("delayed", "refund 7", "due in ", f"--resolve {approval.id}"),
            "streams": (MARKUP,),
            f"stream/{quote(MARKUP, safe='')}": (f"Events of {MARKUP}", "has 2 events"),
        }
        async with client.lock("nightly/report", ttl=600):
            for view, texts in views.items():
                await tab.shows(view, *texts)
                for width in (375, 540, 900, 700):
                    await tab.resize(width)
                    await tab.until(f"innerWidth === {width} && {OVERFLOWING} === 0")
                await tab.resize(1280)
                await tab.until("!document.querySelector('.cards')")
                assert await tab.run("document.querySelectorAll('main img, main b').length") == 0


@pytest.mark.long
@pytest.mark.skipif(BROWSER is None, reason="there is no Chromium")
@pytest.mark.timeout(300)
async def test_the_keyboard_keeps_its_focus_and_finds_its_way_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(console, "KEYS_MAX", 1)
    async with Cluster(1) as cluster, _tab(cluster, tmp_path) as tab:
        client = await cluster.client(timeout=WAIT_S)
        await client.put_many(dict.fromkeys(["k:1", "k:2", "k:3"], b""))
        await client.queue("q").submit(b"", key="frame")
        for view, shown, text, found in [("jobs/q", "frame", "frame", "A job of"), ("keys", "k:", "k:", "k:1")]:
            await tab.shows(view, shown)
            await tab.run("document.querySelector('input').focus()")
            await tab.type(text)
            await tab.shows(None, found)
            await tab.until(f"{FOCUSED}.value === {json.dumps(text)}")

        for link, keys in [("Next", ["k:2", "k:3", "k:3"]), ("Previous", ["k:2", "k:1", "k:1"])]:
            await tab.run(f"[...document.querySelectorAll('a')].find((each) => each.innerText === '{link}').focus()")
            for key in keys:
                await tab.press_enter()
                await tab.shows(None, key)
                assert await tab.run(f"{FOCUSED}.innerText") == link
        assert await tab.run("location.hash") == "#list/k%3A"
