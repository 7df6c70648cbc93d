"""`console` serves the web console with its user's permissions."""

from __future__ import annotations

import signal
import socket
import subprocess
import urllib.error
import urllib.request
from typing import Any

import msgspec
import pytest
from waiting import HANG_S

from agi.core.dht import SyncDHTClient


def _get(url: str | urllib.request.Request) -> Any:
    with urllib.request.urlopen(url, timeout=30) as answer:
        return msgspec.json.decode(answer.read())


def test_console_is_served_behind_a_secret_url(cluster: Any, helpers: Any) -> None:
    command = helpers.command("console", "--connect", cluster.connect)
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=helpers.unmeasured(cluster.connect)) as process:
        try:
            assert process.stdout is not None
            page = process.stdout.readline().decode().strip()
            with urllib.request.urlopen(page, timeout=30) as answer:
                assert b"console/console.js" in answer.read()
            assert len(_get(f"{page}console/state")["nodes"]) == 3
            assert _get(f"{page}console/locks")["all"] is True
            assert len(_get(f"{page}console/ring")["ring"]) == 3
            assert _get(f"{page}console/slow")["slow"] == []
            assert len(_get(f"{page}console/key?key=a")["replicas"]) == 3
            with SyncDHTClient.open(cluster.connect) as client:
                job_id = client.queue("shown").submit(b"job").id
            cancel = f"{page}console/cancel?queue=shown&id={job_id}"
            assert _get(urllib.request.Request(cancel, b"", {"x-agi-dht-console": "1"})) == {"cancelled": True}
            assert [job["state"] for job in _get(f"{page}console/jobs?queue=shown")["jobs"]] == ["cancelled"]
            root = page.rsplit("/", 2)[0]
            for wrong in (f"{root}/", f"{root}/console/state", f"{root}/guess/console/state"):
                with pytest.raises(urllib.error.HTTPError, match="404") as refusal:
                    _get(wrong)
                refusal.value.close()
        finally:
            process.send_signal(signal.SIGTERM)
        assert process.wait(HANG_S) == 0


def test_console_names_its_option_if_the_port_is_in_use(cluster: Any, helpers: Any) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        command = helpers.command("console", "--port", str(taken.getsockname()[1]))
        environment = helpers.unmeasured(cluster.connect)
        ended = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=HANG_S, check=False)
    assert "set --port to a free one" in " ".join(ended.stderr.split())


@pytest.mark.posix
def test_console_can_be_stopped_while_it_connects(helpers: Any) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        silent.settimeout(HANG_S)
        environment = helpers.unmeasured(f"127.0.0.1:{silent.getsockname()[1]}")
        with subprocess.Popen(helpers.command("console"), env=environment) as console, silent.accept()[0]:
            console.terminate()
            assert console.wait(HANG_S) == -signal.SIGTERM
