"""The applications of docs/web.md under real web servers."""

from __future__ import annotations

import json
import os
import re
import socket
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest
from waiting import blocking_until

from agi.core.dht import TEXT, SyncDHTClient

pytestmark = [pytest.mark.heavy, pytest.mark.posix, pytest.mark.real_time]

PAGE = Path(__file__).parents[4] / "docs/web.md"
WAIT_S = 60
GUNICORN = "gunicorn --workers 2 --bind fd://{} app:app"
SERVERS = {
    "sync": GUNICORN,
    "gevent": f"{GUNICORN} --worker-class gevent",
    "preload": f"{GUNICORN} --preload --threads 4",
    "gevent with preload": f"{GUNICORN} --preload --worker-class gevent",
    "uvicorn": "uvicorn --fd {} --interface wsgi app:app",
}
STREAMING = """
log = client.stream("log", codec=TEXT)

@app.get("/output/<job_id>")
def output(job_id):
    with log.writer(job_id) as writer:
        writer.write("requested")
    events = client.stream(job_id, codec=TEXT).follow(until=reports.handle(job_id))
    return (event.value for event in events)
"""


@contextmanager
def serving(command: str, folder: Path):
    """Yields a function that makes a request. The server must then end cleanly."""
    blocks = re.findall(r"^```python\n(.*?)^```", PAGE.read_text(encoding="utf-8"), re.MULTILINE | re.DOTALL)
    (folder / "app.py").write_text("\n".join([*blocks, STREAMING]), encoding="utf-8")
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def ask(path: str, body: bytes | None = None) -> tuple[int, bytes]:
        try:
            response = opener.open(f"http://127.0.0.1:{port}{path}", body, WAIT_S)
        except urllib.error.HTTPError as error:
            response = error
        with response:
            return response.status, response.read()

    with socket.create_server(("127.0.0.1", 0)) as listener, (folder / "log").open("wb") as log:
        port = listener.getsockname()[1]
        descriptor = listener.fileno()
        server = subprocess.Popen(
            [sys.executable, "-m", *command.format(descriptor).split()],
            cwd=folder,
            env={**os.environ, "HOME": str(folder), "STORE": str(folder / "state")},
            pass_fds=[descriptor],
            stdout=log,
            stderr=log,
        )
    try:
        yield ask
    finally:
        server.terminate()
        try:
            server.wait(WAIT_S)
        finally:
            server.kill()
    output = (folder / "log").read_text(encoding="utf-8")
    assert not re.search("Traceback|Exception|SIGKILL", output), output


@pytest.mark.parametrize("server", SERVERS)
def test_the_cache_the_rate_limiter_the_jobs_and_their_streams_work(server: str, tmp_path: Path) -> None:
    with SyncDHTClient.open(tmp_path / "state") as client, serving(SERVERS[server], tmp_path) as ask:
        client.put("setting:greeting", b"welcome")
        with ThreadPoolExecutor(8) as pool:
            assert set(pool.map(ask, ["/"] * 16)) == {(200, b"welcome")}
            status, order = ask("/reports", b"sales")
            assert status == 202
            job_id = json.loads(order)["id"]
            output = pool.submit(ask, f"/output/{job_id}")
            blocking_until(lambda: "requested" in [event.value for event in client.stream("log", codec=TEXT).read()])
            client.stream(job_id).append_many([b"SAL", b"ES"])
            assert client.queue("reports", codec=TEXT).work(str.upper, idle=0) == 1
            assert output.result() == (200, b"SALES")
            assert json.loads(ask(f"/reports/{job_id}")[1]) == {"state": "done", "report": "SALES"}
            assert ask("/reports/nonsense")[0] == ask(f"/reports/{'0' * 24}")[0] == 404
            client.delete("rate-limit:127.0.0.1")
            began = time.monotonic()
            statuses = Counter(status for status, _ in pool.map(ask, ["/"] * 130))
            assert set(statuses) <= {200, 429}
            assert 100 <= statuses[200] <= 100 + (time.monotonic() - began) * 100 / 60


def test_the_asyncio_application_works(tmp_path: Path) -> None:
    with SyncDHTClient.open(tmp_path / "state"), serving("uvicorn --fd {} app:async_app", tmp_path) as ask:
        with ThreadPoolExecutor(8) as pool:
            visits = [json.loads(body)["visits"] for _, body in pool.map(ask, ["/"] * 20)]
        assert sorted(visits) == list(range(1, 21))
