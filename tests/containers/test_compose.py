"""The compose file as users run it: three nodes, then five, with some killed, stopped, removed and recreated."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml
from engine import AGI_DHT, REPOSITORY, Engine
from waiting import blocking_until

from agi.core.dht.errors import IdentityRefused

PROJECT = "t"
FILE = "docker-compose.dht.yaml"
MORE = "docker/more-nodes.yaml"
CERTS = "docker/certs.yaml"
PUBLISHED = "localhost:7001,localhost:7002,localhost:7003"
IMAGE_BYTES_MAX = 300_000_000


class Stack:
    """The containers of the compose file."""

    def __init__(self, engine: Engine, identity: Path) -> None:
        self._engine = engine
        self.identity = identity

    def compose(self, *arguments: str, files: tuple[str, ...] = (FILE,)) -> str:
        named = [word for file in files for word in ("-f", file)]
        return self._engine.run("docker-compose", "-p", PROJECT, *named, *arguments)

    def up(self, *more: str) -> None:
        self.compose("up", "-d", "--no-build", files=(FILE, *more))
        self.inside(1, "agi-dht", "wait-healthy", "--wait", "100")
        self.identity.touch(mode=0o600)
        self.identity.write_text(self.inside(1, "agi-dht", "certs", "user", "me", "--role", "admin", "--print") + "\n")
        self.dht("wait-healthy", "--wait", "100")

    def dht(self, *arguments: str) -> str:
        """Runs a command of agi-dht outside the containers."""
        return self._engine.run(AGI_DHT, "--identity", self.identity, *arguments, "--connect", PUBLISHED)

    def inside(self, number: int, *command: str) -> str:
        return self._engine.run("podman", "exec", f"{PROJECT}_dht-node-{number}_1", *command)

    def members(self) -> set[str]:
        return {node["node_id"] for node in json.loads(self.dht("status", "--json"))["nodes"]}


@pytest.fixture(scope="module")
def stack(engine: Engine, image: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stack]:
    for number in range(1, 6):  # `compose build` would need its secrets in the compose file.
        engine.run("podman", "tag", image, f"{PROJECT}_dht-node-{number}")
    started = Stack(engine, tmp_path_factory.mktemp("client") / "me.pem")
    started.up()
    yield started
    started.compose("down", "-v", files=(FILE, MORE, CERTS))


def test_the_image_is_small(engine: Engine, image: str) -> None:
    size = int(engine.run("podman", "image", "inspect", image, "--format", "{{.Size}}"))
    print(f"the image has {size / 1e6:.0f} MB")
    assert size < IMAGE_BYTES_MAX


def test_a_node_runs_as_an_ordinary_user_on_a_read_only_root(engine: Engine, stack: Stack) -> None:
    assert stack.inside(1, "id", "-u") == "7000"
    assert engine.try_out("podman", "exec", f"{PROJECT}_dht-node-1_1", "touch", "/usr/x").returncode != 0
    assert stack.inside(1, "ready") == ""  # the health check


def test_external_clients_need_only_the_published_ports(engine: Engine, stack: Stack) -> None:
    """The containers' own addresses are unreachable, as with Docker Desktop or from another machine."""
    rule = ("OUTPUT", "-d", "10.0.0.0/8", "-m", "conntrack", "!", "--ctstate", "DNAT", "-j", "DROP")
    engine.run("iptables", "-I", *rule)
    try:
        stack.dht("put", "greeting", "hello")
        assert stack.dht("get", "greeting") == "hello"
        assert stack.dht("incr", "visits") == "1"
    finally:
        engine.run("iptables", "-D", *rule)


def test_strangers_get_only_the_probes(engine: Engine, stack: Stack) -> None:
    """The node's own user inside the container is a stranger too, because a port forwarder may run as that user."""
    refused = engine.try_out(AGI_DHT, "put", "k", "v", "--connect", PUBLISHED)
    assert refused.returncode == IdentityRefused.exit_code, refused.stderr
    assert engine.try_out("env", "AGI_DHT_INSECURE=1", AGI_DHT, "put", "k", "v", "--connect", PUBLISHED).returncode
    outside = engine.run(sys.executable, "-c", READ_PAGES, "7001")
    assert outside == stack.inside(1, "python3", "-c", READ_PAGES, "7000")
    assert json.loads(outside) == {"/healthz": 200, "/readyz": 200, "/metrics": 403, "/console": 403}


def test_killed_node_restarts_with_its_data(stack: Stack) -> None:
    stack.dht("put", "before", "1")
    stack.compose("kill", "-s", "KILL", "dht-node-2")
    stack.dht("put", "meanwhile", "2")
    stack.up()
    held = json.loads(stack.dht("locate", "meanwhile", "--json"))["replicas"]
    assert {replica["node_id"]: replica["state"] for replica in held} == dict.fromkeys(
        ("node-1", "node-2", "node-3"), "live"
    )
    assert stack.dht("get", "before") == "1"


def test_container_stops_without_sigkill(engine: Engine, stack: Stack) -> None:
    """Also in the first moments of a container, when signals may be lost."""
    for wait_s in ("0", "0.2", "10"):
        engine.run("podman", "restart", f"{PROJECT}_dht-node-3_1")
        engine.run("sleep", wait_s)
        engine.run("podman", "stop", "-t", "20", f"{PROJECT}_dht-node-3_1")
        code = engine.run("podman", "inspect", f"{PROJECT}_dht-node-3_1", "--format", "{{.State.ExitCode}}")
        assert code in ("0", "143"), wait_s  # 137 after a kill
    stack.up()


def test_data_outlives_the_containers(stack: Stack) -> None:
    stack.dht("put", "kept", "yes")
    stack.compose("down")
    stack.up()
    assert stack.dht("get", "kept") == "yes"


def test_two_nodes_join_and_one_is_decommissioned(engine: Engine, stack: Stack) -> None:
    stack.up(MORE)
    for number in (4, 5):
        stack.inside(number, "agi-dht", "wait-healthy")
    assert stack.members() == {f"node-{number}" for number in range(1, 6)}
    stack.dht("leave", "node-5")
    engine.run("podman", "restart", f"{PROJECT}_dht-node-5_1")
    reason = stack.inside(5, "python3", "-c", READ_READY)
    assert "was decommissioned" in reason
    assert "/var/lib/agi/dht/left" in reason
    assert stack.members() == {f"node-{number}" for number in range(1, 5)}
    stack.inside(5, "rm", "/var/lib/agi/dht/left")
    engine.run("sleep", "1")
    stack.inside(5, "agi-dht", "wait-healthy")
    assert "node-5" in stack.members()


def test_small_nodes_survive_a_flood_of_large_values(engine: Engine, stack: Stack, tmp_path: Path) -> None:
    services = {f"dht-node-{number}": {"mem_limit": "128m"} for number in (1, 2, 3)}
    (tmp_path / "small.yaml").write_text(json.dumps({"services": services}))
    stack.compose("down", "-v", files=(FILE, MORE))
    stack.up(str(tmp_path / "small.yaml"))
    flood = sys.executable, Path(__file__).parent / "flood.py", PUBLISHED, "10"
    results = json.loads(engine.run("env", f"AGI_DHT_IDENTITY={stack.identity}", *flood))
    print(results)
    for number in (1, 2, 3):
        name = f"{PROJECT}_dht-node-{number}_1"
        assert engine.run("podman", "inspect", name, "--format", "{{.RestartCount}}") == "0", name
    stack.dht("wait-healthy")


def test_nodes_make_certificates_for_each_other_and_their_clients(engine: Engine, stack: Stack, tmp_path: Path) -> None:
    stack.compose("down", "-v", files=(FILE, MORE))
    stack.compose("up", "-d", "--no-build", files=(FILE, CERTS))
    try:
        for _ in range(100):  # The first node creates an admin identity on startup.
            if engine.try_out("podman", "exec", f"{PROJECT}_dht-node-1_1", "ready").returncode == 0:
                break
        secured = ("podman", "exec", "-e", "AGI_DHT_IDENTITY=/var/lib/agi/certs/admin.pem", f"{PROJECT}_dht-node-1_1")
        engine.run(*secured, "agi-dht", "wait-healthy")
        assert stack.inside(2, "ready") == ""
        identity = tmp_path / "admin.pem"
        identity.touch(mode=0o600)
        identity.write_text(stack.inside(1, "cat", "/var/lib/agi/certs/admin.pem") + "\n")
        outside = (AGI_DHT, "--identity", identity)
        engine.run(*outside, "put", "greeting", "hello", "--connect", PUBLISHED)
        assert engine.run(*outside, "get", "greeting", "--connect", PUBLISHED) == "hello"
        stranger = engine.try_out(AGI_DHT, "get", "greeting", "--connect", PUBLISHED)
        assert stranger.returncode not in (0, 3), stranger.stdout  # 3 would mean that the key was not found
    finally:
        stack.compose("down", "-v", files=(FILE, CERTS))


def test_nodes_without_a_shared_volume_name_the_command_that_joins_them(
    engine: Engine, stack: Stack, tmp_path: Path
) -> None:
    """Each container has its own CA, as with the image on several machines, or the specification's Compose file."""
    services = yaml.safe_load((REPOSITORY / FILE).read_text())["services"]
    own_home = {"environment": {"AGI_DHT_HOME": "/var/lib/agi/dht/.agi-dht"}}
    (tmp_path / "apart.yaml").write_text(json.dumps({"services": dict.fromkeys(services, own_home)}))
    files = FILE, str(tmp_path / "apart.yaml")
    stack.compose("down", "-v", files=(FILE, MORE))
    stack.compose("up", "-d", "--no-build", files=files)
    try:
        blocking_until(lambda: "agi-dht certs copy dht-node-2 dht-node-3" in stack.compose("logs", "dht-node-1"))
        on_this_host = "env", f"AGI_DHT_HOME={tmp_path / 'home'}", AGI_DHT
        engine.run(*on_this_host, "certs", "copy", *services, "--rsh", f"docker-compose -p {PROJECT} -f {FILE} exec -T")
        engine.run(*on_this_host, "wait-healthy", "--wait", "100", "--connect", PUBLISHED)
        stack.inside(3, "agi-dht", "put", "greeting", "hello")
        assert engine.run(*on_this_host, "get", "greeting", "--connect", PUBLISHED) == "hello"
    finally:
        stack.compose("down", "-v", files=files)


READ_PAGES = """
import http.client, json, sys
def status(path):
    page = http.client.HTTPConnection("localhost", int(sys.argv[1]), timeout=30)
    page.request("GET", path)
    return page.getresponse().status
print(json.dumps({path: status(path) for path in ("/healthz", "/readyz", "/metrics", "/console")}))
"""
READ_READY = """
import http.client, ssl, time
context = ssl.create_default_context(cafile="/var/lib/agi/home/certs/ca.crt")
context.load_cert_chain("/var/lib/agi/home/certs/admin.pem")
for _ in range(120):  # The node is still starting.
    page = http.client.HTTPSConnection("localhost", 7000, timeout=5, context=context)
    try:
        page.request("GET", "/readyz")
        reason = page.getresponse().read().decode()
    except OSError as error:
        reason = repr(error)
    if "decommissioned" in reason:
        break
    time.sleep(0.5)
print(reason)
"""
