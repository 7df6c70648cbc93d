"""The Redis sidecar process: authentication, and availability during node failures."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import redis
from certificates import Certificates
from redis.backoff import ConstantBackoff, NoBackoff
from redis.retry import Retry
from waiting import HANG_S, blocking_until

from agi.core.dht import DHTClient
from agi.core.dht.client.extension import core_of
from agi.core.dht.errors import NotReady
from agi.core.dht.local import ClusterOfThreads, LocalCluster
from agi.core.dht.protocol.access import PUBLISH, USER, Principal
from agi.core.dht.redis.engine.pubsub import packed
from agi.core.dht.redis.engine.starved_reads import PAUSE_S, StarvedReads
from agi.core.dht.redis.resp.parser import HTTP_ANSWER, TLS_ANSWER
from agi.core.dht.security.authority import authority_for_users

pytestmark = pytest.mark.heavy
WAIT_S = HANG_S
AGI_DHT = Path(sys.executable).with_name("agi-dht")
PATIENT = Retry(ConstantBackoff(0.1), 100)
ONCE = Retry(NoBackoff(), 0)


def port_of(cluster: ClusterOfThreads, i: int) -> int:
    number: int = cluster._cluster.node(i).announced["redis_port"]
    return number


def said(port: int, data: bytes) -> bytes:
    """Returns everything that the port answers before it ends the connection."""
    with socket.create_connection(("127.0.0.1", port), timeout=WAIT_S) as sock:
        sock.sendall(data)
        heard = b""
        while part := sock.recv(65536):
            heard += part
        return heard


@pytest.fixture(scope="module")
def cluster() -> Iterator[ClusterOfThreads]:
    with LocalCluster(3, storage="memory", settings={"redis.port": "0"}) as running:
        yield running


def test_non_redis_clients_get_a_helpful_error(cluster: ClusterOfThreads) -> None:
    port = port_of(cluster, 1)
    assert said(port, b"GET / HTTP/1.1\r\nHost: x\r\n\r\nSET k v\r\n") == HTTP_ANSWER
    assert said(port, b"POST / HTTP/1.1\r\n\r\nFLUSHALL\r\n") == HTTP_ANSWER
    assert said(port, b"\x16\x03\x01\x02\x00\x01") == TLS_ANSWER
    assert said(port, b"PING\r\n*1\r\n$x\r\nPING\r\n") == b"+PONG\r\n-ERR Protocol error: invalid bulk length\r\n"
    assert redis.Redis(port=port, retry=PATIENT).exists("k") == 0


def test_a_local_cluster_is_ready_only_once_its_redis_ports_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    with LocalCluster(2, storage="memory", per_node={1: {"redis.port": "0"}}) as cluster:
        with redis.Redis(port=port_of(cluster, 1), socket_timeout=WAIT_S) as client:
            sidecar = int(client.info("server")["process_id"])
        # The nodes are ready, but a busy machine may not say so within the short timeout.
        monkeypatch.setattr("agi.core.dht.local.wait_ready", mock.AsyncMock())
        os.kill(sidecar, signal.SIGSTOP)  # Connections queue up, as they do while it starts.
        try:
            with pytest.raises(NotReady, match=r"the Redis port of n1 did not answer within 0\.5 s"):
                cluster.wait_ready(0.5)
        finally:
            os.kill(sidecar, signal.SIGCONT)
        cluster.wait_ready(WAIT_S)


def test_without_certificates_only_local_clients_are_admitted() -> None:
    settings = {"redis.port": "0", "network.host": "0.0.0.0", "replication.factor": "1", "node.advertise": ""}
    with LocalCluster(1, storage="memory", settings=settings) as open_to_all:
        port = port_of(open_to_all, 0)
        lines = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
        assert [line[1] for line in lines if line[3] == "0A" and int(line[1][-4:], 16) == port] == [
            f"0100007F:{port:04X}"
        ]


@pytest.mark.long
@pytest.mark.smoke
def test_a_client_survives_the_kill_of_another_node_and_of_its_sidecar(cluster: ClusterOfThreads) -> None:
    """A dead node does not affect the application. The sidecar restarts, and the Redis client retries."""
    client = redis.Redis(port=port_of(cluster, 0), retry=PATIENT, socket_timeout=WAIT_S)
    errors = (redis.ConnectionError, redis.TimeoutError)
    client.set_retry(PATIENT)
    client.get_connection_kwargs()["retry_on_error"] = list(errors)
    client.hset("h", "begun", 1)
    client.expire("h", 1000)
    for turn in range(300):
        if turn == 100:
            cluster.kill(2)
        if turn == 200:
            os.kill(int(client.info("server")["process_id"]), signal.SIGKILL)
        client.set(f"k{turn}", turn)
        client.hset("h", str(turn), turn)
        assert client.get(f"k{turn}") == b"%d" % turn
    assert len(client.hgetall("h")) == 301
    assert 0 < client.ttl("h") <= 1000


def test_a_stopping_node_answers_the_commands_that_it_has_received() -> None:
    settings = {"redis.port": "0", "replication.factor": "1", "network.drain_timeout_ms": "60000"}
    with LocalCluster(1, storage="memory", settings=settings) as cluster:
        port = port_of(cluster, 0)
        with redis.Redis(port=port, retry=PATIENT) as client:
            sidecar = int(client.info("server")["process_id"])
        with socket.create_connection(("127.0.0.1", port), timeout=WAIT_S) as sock, sock.makefile("rb") as replies:
            sock.sendall(b"PING\r\nINCR n\r\n" * 200 + b"BLPOP empty 0\r\n")
            assert replies.readline() == b"+PONG\r\n"
            os.kill(sidecar, signal.SIGTERM)  # Some supervisors signal every process.
            assert cluster.stop_node(0) == 0
            answered, blocked = replies.read().split(b"-ERR ")
            assert answered == b"+PONG\r\n".join(b":%d\r\n" % n for n in range(1, 201))
            assert blocked.startswith(b"this command took nothing"), "without a reply, the client would resend them all"


def test_pubsub_and_pushes_reach_clients_at_other_nodes(cluster: ClusterOfThreads) -> None:
    here, there = (redis.Redis(port=port_of(cluster, i), retry=PATIENT, socket_timeout=WAIT_S) for i in (0, 1))
    hearer = here.pubsub(ignore_subscribe_messages=True)
    hearer.subscribe("news")
    hearer.get_message(timeout=WAIT_S)
    assert there.publish("news", "first") == 0
    heard = hearer.get_message(timeout=WAIT_S)
    assert heard is not None
    assert (heard["channel"], heard["data"]) == (b"news", b"first")
    with ThreadPoolExecutor(1) as pool:
        popped = pool.submit(here.blpop, ["empty", "jobs"], WAIT_S)
        while not here.info("clients")["blocked_clients"]:
            pass
        there.rpush("jobs", "job")
        assert popped.result() == (b"jobs", b"job")


@pytest.mark.long
def test_clients_with_several_addresses_survive_the_loss_of_their_node(monkeypatch: pytest.MonkeyPatch) -> None:
    settings = {"redis.port": "0", "health.preset": "local"}
    with LocalCluster(4, storage="memory", settings=settings) as cluster:
        ports = [port_of(cluster, i) for i in range(4)]
        asked = redis.Redis(port=ports[1], retry=PATIENT)
        while len(asked.execute_command("CLUSTER SLOTS")) < 4:
            pass  # The sidecars have not discovered each other yet.
        sharded = redis.RedisCluster("127.0.0.1", ports[0])
        watched = redis.Sentinel([("127.0.0.1", port) for port in ports[:2]]).master_for("mymaster")
        found = socket.getaddrinfo

        def find(host: str, *more: Any) -> Any:
            """Resolves one host name to the addresses of two nodes."""
            return (
                [each for port in ports[:2] for each in found("127.0.0.1", port)]
                if host == "nodes"
                else found(host, *more)
            )

        monkeypatch.setattr(socket, "getaddrinfo", find)
        named = redis.Redis("nodes")
        alone = redis.Redis(port=ports[0], retry=ONCE)
        assert alone.ping()
        for turn in range(300):
            if turn == 100:
                cluster.kill(0)
                with pytest.raises(redis.ConnectionError):
                    blocking_until(lambda: not alone.ping(), "the sidecar notices that its node is gone, and exits")
            assert named.set("k", turn)
            assert named.get("k") == b"%d" % turn
            assert sharded.set(f"k{turn}", turn)
            assert sharded.get(f"k{turn}") == b"%d" % turn
            assert watched.incr("n") == turn + 1
        assert len({node.port for node in sharded.get_nodes()} - {ports[0]}) == 3


async def test_a_port_pauses_its_writes_for_the_read_of_another(cluster: ClusterOfThreads) -> None:
    node_id = cluster._cluster.node(0).announced["node_id"]
    async with DHTClient() as client:
        await client.connect(cluster.addresses)
        reads = StarvedReads(mock.AsyncMock(return_value=client), node_id)
        with redis.Redis(port=port_of(cluster, 1), retry=PATIENT, socket_timeout=WAIT_S) as there:
            subscriber = there.pubsub()
            subscriber.subscribe("after the notice")
            assert subscriber.get_message(timeout=WAIT_S)
            there.set("busy", "old")
            began = time.monotonic()
            async with reads.pause_writes(["busy"]):
                await core_of(client).live().query(node_id, PUBLISH, packed("", b"after the notice", b""), WAIT_S)
                assert subscriber.get_message(timeout=WAIT_S)
                there.set("busy", "new")
                assert time.monotonic() - began >= PAUSE_S * 0.9


def test_certificates_and_passwords_grant_users_their_permissions(tmp_path: Path) -> None:
    certs = tmp_path / "certs"
    settings = {"redis.port": "0", "security.certs": str(certs), "replication.factor": "1"}
    with (
        LocalCluster(1, storage="memory", settings=settings, identity=certs / "admin.pem") as cluster,
        contextlib.ExitStack() as clients,
    ):
        port = port_of(cluster, 0)
        ann = Certificates(certs).make("ann", "writer")
        authority = authority_for_users(certs, "dht")
        password = authority.password(Principal("dht", USER, "bob", ("reader",)))

        def client(**who: str) -> redis.Redis:
            tls = {"ssl": True, "ssl_ca_certs": str(certs / "ca.crt"), "ssl_check_hostname": False}
            return clients.enter_context(redis.Redis(port=port, retry=ONCE, socket_timeout=WAIT_S, **tls, **who))

        anns = client(ssl_certfile=str(ann), ssl_keyfile=str(ann))
        assert anns.set("k", "v")
        assert anns.rpush("old", *range(1000)) == 1000
        assert anns.rename("old", "l")
        with anns.pipeline() as watching:
            watching.watch("absent")
            assert anns.delete("absent") == 0
            watching.multi()
            assert watching.get("k").execute() == [b"v"]
        bob = client(username="bob", password=password)
        assert bob.get("k") == b"v"
        while bob.memory_usage("l") > 2000:
            pass  # Its members spill to chunks, which the sidecar owns.
        assert bob.lrange("l", 0, -1) == [b"%d" % number for number in range(1000)]
        assert anns.lpop("l") == b"0"
        for refused in (
            lambda: bob.set("k", "w"),
            lambda: bob.hset("h", "f", "v"),
            lambda: bob.delete("k"),
            lambda: bob.delete("absent"),
            lambda: bob.rename("l", "m"),
            lambda: bob.publish("c", "m"),
        ):
            with pytest.raises(redis.exceptions.NoPermissionError, match="bob may not do this"):
                refused()
        hearer = bob.pubsub()
        hearer.subscribe("c", "__keyspace@0__:k")
        assert [hearer.get_message(timeout=WAIT_S)["type"] for _ in range(2)] == ["subscribe"] * 2
        assert anns.publish("c", "m") == 1
        assert anns.expire("k", 100)
        assert [hearer.get_message(timeout=WAIT_S)["data"] for _ in range(3)] == [b"m", b"set", b"expire"]
        for stranger in (
            client(),
            client(username="ann", password=password),
            client(username="bob", password=password[:-4] + "AAAA"),
            client(password=authority.password(Principal("dht", USER, "bob", ("reader",)), days=-1)),
        ):
            with pytest.raises(redis.AuthenticationError):
                stranger.get("k")
        assert said(port, b"GET / HTTP/1.1\r\n\r\n") == HTTP_ANSWER
        assert said(port, b"PING\r\n").startswith(b"-ERR this port requires TLS")
        revoke = ["--identity", str(certs / "admin.pem"), "access", "revoke", "bob", "--connect", cluster.addresses[0]]
        subprocess.run([AGI_DHT, *revoke], check=True, capture_output=True)
        with pytest.raises(redis.AuthenticationError, match="bob was revoked"):
            while bob.get("k"):
                pass  # Its connection ends within some seconds.
        with pytest.raises(redis.ConnectionError):
            hearer.get_message(timeout=WAIT_S)


def test_a_client_may_connect_long_before_its_first_command(cluster: ClusterOfThreads) -> None:
    port = port_of(cluster, 1)
    with redis.Redis(port=port, retry=PATIENT) as client, socket.create_connection(("127.0.0.1", port)) as silent:
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        blocking_until(lambda: any(each["addr"] == address for each in client.client_list()))
