"""examples/agent_service in a real browser, while its web server, its worker and a node are killed."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import re
import signal
import socket
import sys
import uuid
from pathlib import Path

import pytest
from end_to_end.browser_support import BROWSER, browser
from waiting import HANG_S, result_of, until

from agi.core.dht import DHTClient
from agi.core.dht.local import LocalCluster

pytestmark = [pytest.mark.heavy, pytest.mark.linux, pytest.mark.skipif(BROWSER is None, reason="there is no Chromium")]

EXAMPLE = Path(__file__).parents[4] / "examples/agent_service"
WORKER = """
import asyncio, os, pathlib, sys
import agent

scripted_model, scripted_search = agent.model, agent.search

def log(call):
    with open("calls", "a") as file:
        print(call, file=file)

async def model(prompt):
    '''Numbers a draft's tokens, and yields only as many as the test allows.'''
    task = prompt.partition(":")[0]
    log(task)
    count = 0
    async for token in scripted_model(prompt):
        while task == "draft" and count >= len(pathlib.Path("allowed").read_text()):
            await asyncio.sleep(0.02)
        yield f"{sys.argv[1]}{count} " if task == "draft" else token
        count += 1

async def search(query):
    log("search")
    return await scripted_search(query)

agent.model, agent.search = model, search
asyncio.run(agent.main())
"""


@contextlib.asynccontextmanager
async def processes(folder, **environment):
    """Yields a function that starts Python."""
    started = []
    settings = {**os.environ, "PYTHONPATH": str(EXAMPLE), **environment}

    async def start(*arguments, **options):
        with (folder / "log").open("ab") as log:
            process = await asyncio.create_subprocess_exec(
                sys.executable, *arguments, cwd=folder, env=settings, stdout=log, stderr=log, **options
            )
        started.append(process)
        return process

    try:
        yield start
    finally:
        for process in started:
            await kill(process)
        print((folder / "log").read_text(encoding="utf-8"))


async def kill(process):
    if process.returncode is None:
        process.kill()
    await process.wait()


def text_of(part):
    return f"document.getElementById('{part}')?.textContent"


async def shows(tab, part, text):
    await result_of(lambda: tab.run(text_of(part)), lambda shown: shown == text)


async def press(tab, button):
    await tab.until(f"document.getElementById('{button}')?.checkVisibility()")
    await tab.run(f"document.getElementById('{button}').click()")


async def reload(tab):
    await tab.run("document.body.replaceChildren(); location.reload()")


async def start_run(tab, topic):
    """Returns the run's name."""
    await tab.until("document.getElementById('form')?.onsubmit")
    before = await tab.run("location.search")
    await tab.run(f"document.getElementById('topic').value = {json.dumps(topic)}")
    await press(tab, "start")
    search = await result_of(lambda: tab.run("location.search"), lambda now: now not in (None, before))
    return search.removeprefix("?run=")


async def fetch(tab, method, path, *, part="status", headers=()):
    """Makes a request with the page's cookie, and returns a part of the response."""
    request = {"method": method, "headers": {"Content-Type": "application/json", **dict(headers)}}
    request |= {"body": "true"} if method == "POST" else {}
    script = f"fetch({json.dumps(path)}, {json.dumps(request)}).then((response) => response.{part})"
    return (await tab.call("Runtime.evaluate", expression=script, awaitPromise=True))["result"]["value"]


def tokens(worker, count):
    return "".join(f"{worker}{number} " for number in range(count))


async def test_the_page_shows_each_token_once_through_kills(tmp_path):
    def allow(count):
        with (tmp_path / "allowed").open("a") as file:
            file.write("." * count)

    def calls():
        return (tmp_path / "calls").read_text().split()

    async with contextlib.AsyncExitStack() as stack:
        cluster = await stack.enter_async_context(LocalCluster(3, tmp_path, storage="memory"))
        store = ",".join(cluster.addresses)
        client = await stack.enter_async_context(DHTClient.open(store, timeout=HANG_S))
        start = await stack.enter_async_context(processes(tmp_path, AGI_DHT_CONNECT=store, NO_WORKER="1"))
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))

        def start_web():
            return start("-m", "uvicorn", "--fd", str(listener.fileno()), "web:app", pass_fds=[listener.fileno()])

        allow(4)
        web = await start_web()
        worker = await start("-c", WORKER, "a")
        url = f"http://127.0.0.1:{listener.getsockname()[1]}/"
        tab = await stack.enter_async_context(browser(url, tmp_path / "profile"))
        name = await start_run(tab, "<b>tides</b>")
        await shows(tab, "draft", tokens("a", 4))
        plan = await tab.run(text_of("plan"))
        assert plan.count("of <b>tides</b>") == 3
        finished = len(calls())
        assert calls().count("search") >= 3

        await kill(web)
        allow(4)
        await start_web()
        await shows(tab, "draft", tokens("a", 8))
        assert await tab.run(text_of("plan")) == plan

        await kill(worker)
        await start("-c", WORKER, "b")
        await shows(tab, "draft", tokens("b", 8))

        await cluster.kill(0)  # It coordinates the queues and the stream.
        allow(200)
        run = client.queue("runs").handle(key=f"tenant A/{name}")
        (question,) = (await result_of(run.status, lambda status: status.questions)).questions
        assert question.payload == tokens("b", len(question.payload.split()))
        await shows(tab, "draft", question.payload)
        assert set(calls()[finished:]) == {"draft"}
        finished = len(calls())

        await reload(tab)
        await press(tab, "yes")
        await shows(tab, "state", "published")
        assert [await tab.run(text_of(part)) for part in ("plan", "draft")] == [plan, question.payload]
        assert await client.get(f"report:{run.id}") == question.payload.encode()
        assert len(calls()) == finished


async def test_one_command_serves_separate_tenants_and_ends_every_page(tmp_path):
    async with contextlib.AsyncExitStack() as stack:
        port = stack.enter_context(reserved_port())
        client = await stack.enter_async_context(DHTClient.open(tmp_path / "state", timeout=HANG_S))
        start = await stack.enter_async_context(processes(tmp_path, PORT=str(port)))
        web = await start(EXAMPLE / "web.py")
        await until(lambda: is_listening(port), every_s=0.1)
        tab = await stack.enter_async_context(browser(f"http://127.0.0.1:{port}/", tmp_path / "profile"))

        await start_run(tab, "Atlantis")
        await shows(tab, "state", "failed")

        name = await start_run(tab, "tides")
        run = client.queue("runs").handle(key=f"tenant A/{name}")
        (question,) = (await result_of(run.status, lambda status: status.questions)).questions
        await shows(tab, "draft", question.payload)
        requests = [("GET", ""), ("GET", "/events"), ("POST", f"/answers/{question.id}"), ("POST", "/cancel")]
        await log_in(tab, "key-b")
        await shows(tab, "state", "There is no such run.")
        assert [await fetch(tab, method, f"/runs/{name}{path}") for method, path in requests] == [404] * 4
        await tab.run("document.cookie = 'key=unknown'")
        assert [await fetch(tab, method, f"/runs/{name}{path}") for method, path in requests] == [401] * 4
        status = await run.status()
        assert (status.questions, status.group) == ((question,), "tenant A")

        await log_in(tab, "key-a")
        await press(tab, "cancel")
        await shows(tab, "state", "cancelled")
        assert await tab.run(text_of("draft")) == question.payload

        async def offsets(headers):
            events = await fetch(tab, "GET", f"/runs/{name}/events", part="text()", headers=headers)
            return re.findall(r"^id: (\d+)$", events, re.MULTILINE)

        every = await offsets({})
        assert await offsets({"Last-Event-ID": every[4]}) == every[5:]

        web.send_signal(signal.SIGTERM)
        assert await asyncio.wait_for(web.wait(), HANG_S) == -signal.SIGTERM


async def test_ctrl_c_with_an_open_page_prints_nothing(tmp_path):
    async def request(method, path, body=""):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        stack.callback(writer.close)
        headers = f"Host: a\r\nCookie: key=key-a\r\nContent-Type: application/json\r\nContent-Length: {len(body)}"
        writer.write(f"{method} {path} HTTP/1.1\r\n{headers}\r\n\r\n{body}".encode())
        assert b" 200 " in await reader.readline()
        return reader

    async with contextlib.AsyncExitStack() as stack:
        port = stack.enter_context(reserved_port())
        await stack.enter_async_context(DHTClient.open(tmp_path / "state", timeout=HANG_S))
        start = await stack.enter_async_context(processes(tmp_path, PORT=str(port)))
        web = await start(EXAMPLE / "web.py")
        await until(lambda: is_listening(port), every_s=0.1)
        run = f"/runs/{uuid.UUID(int=1)}"
        await request("PUT", run, '"tides"')
        events = await request("GET", f"{run}/events")
        await asyncio.wait_for(events.readuntil(b"data: "), HANG_S)
        web.send_signal(signal.SIGINT)
        assert await asyncio.wait_for(web.wait(), HANG_S) == 0
    assert (tmp_path / "log").read_text(encoding="utf-8") == ""


@contextlib.contextmanager
def reserved_port():
    """Binding a port reserves it, and the server can still listen there."""
    with socket.socket() as reserved:
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind(("127.0.0.1", 0))
        yield reserved.getsockname()[1]


async def log_in(tab, key):
    await tab.run(f"const key = document.getElementById('key'); key.value = '{key}'; key.onchange()")


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
