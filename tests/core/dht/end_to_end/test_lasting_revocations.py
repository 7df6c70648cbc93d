"""A revocation outlives a node's downtime and a cluster's data."""

from __future__ import annotations

import os
import shlex
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import threading
from pathlib import Path

import pytest
from waiting import HANG_S, blocking_until

from agi.core.dht import Consistency, SyncDHTClient
from agi.core.dht.cli import main
from agi.core.dht.errors import IdentityRefused, NotReady
from agi.core.dht.local import LocalCluster

pytestmark = [pytest.mark.long, pytest.mark.posix]


def attempt(*words: object) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "agi.core.dht.cli", *map(str, words)]
    return subprocess.run(command, capture_output=True, text=True, timeout=HANG_S, check=False)


def cli(*words: object) -> subprocess.CompletedProcess[str]:
    done = attempt(*words)
    assert done.returncode == 0, done.stderr
    return done


@pytest.fixture
def certs(tmp_path: Path) -> Path:
    for name in ("ann", "bob"):
        cli("certs", "user", name, "--role", "writer", "--certs", tmp_path / "certs")
    return tmp_path / "certs"


def cluster_of(count: int, certs: Path, **options: object) -> LocalCluster:
    settings = {"security.certs": str(certs), "redis.port": "0"}
    return LocalCluster(count, settings=settings, identity=certs / "admin.pem", **options)


def as_admin(cluster: LocalCluster, *words: object) -> subprocess.CompletedProcess[str]:
    return cli(*words, "--connect", cluster.addresses[0], "--identity", cluster.identity)


def writes_natively(address: str, identity: Path) -> bool:
    try:
        with SyncDHTClient.open(address, identity=identity, timeout=HANG_S) as client:
            return client.put("k", b"v") > 0
    except IdentityRefused:
        return False


def redis_reply(cluster: LocalCluster, i: int, identity: Path, command: bytes = b"SET k v") -> bytes:
    context = ssl.create_default_context(cafile=identity)
    context.load_cert_chain(identity)
    place = "127.0.0.1", cluster.node(i).announced["redis_port"]
    with context.wrap_socket(socket.create_connection(place, HANG_S), server_hostname="localhost") as sock:
        sock.sendall(command + b"\r\n")
        return sock.recv(999)


def assert_only_ann_is_refused(cluster: LocalCluster, i: int, certs: Path) -> None:
    assert writes_natively(cluster.addresses[i], certs / "bob.pem")
    blocking_until(lambda: redis_reply(cluster, i, certs / "bob.pem") == b"+OK\r\n")
    assert not writes_natively(cluster.addresses[i], certs / "ann.pem")
    assert b"revoked" in redis_reply(cluster, i, certs / "ann.pem")
    # The port answers these without its node, which passes the revocation on within a second.
    blocking_until(lambda: b"revoked" in redis_reply(cluster, i, certs / "ann.pem", b"PUBSUB CHANNELS"))
    for command in (b"SCRIPT FLUSH", b"INFO server"):
        assert b"revoked" in redis_reply(cluster, i, certs / "ann.pem", command)
        assert not redis_reply(cluster, i, certs / "bob.pem", command).startswith(b"-")


def test_a_node_that_missed_a_revocation_and_restarts_alone_serves_no_user(certs: Path, tmp_path: Path) -> None:
    cli("certs", "user", "local", "--role", "admin", "--certs", certs)
    own_directory = {2: {"security.certs": str(shutil.copytree(certs, tmp_path / "copy"))}}
    cluster = cluster_of(3, certs, per_node=own_directory)
    with cluster as nodes:
        nodes.stop_node(2)
        for name in ("ann", "local", "admin"):
            as_admin(cluster, "access", "revoke", name)
        nodes.stop_node(0)
        nodes.stop_node(1)
        nodes.start_node(2)

        for name in ("ann", "local", "admin"):
            with SyncDHTClient.open(cluster.addresses[2], identity=certs / f"{name}.pem", timeout=HANG_S) as revoked:
                with pytest.raises(NotReady, match="roles"):
                    revoked.put("k", b"v", consistency=Consistency.ONE, timeout=0.5)
                with pytest.raises(NotReady, match="roles"):
                    revoked.get("k", consistency=Consistency.ONE, timeout=0.5)
        assert b"roles" in redis_reply(cluster, 2, certs / "admin.pem", b"PUBSUB CHANNELS")
        lost = "n0,n1"
        recover = "topology", "recover", "--lost", lost, "--connect", cluster.addresses[2]
        refused = attempt(*recover, "--confirm", "dht", "--identity", certs / "admin.pem")
        assert refused.returncode == NotReady.exit_code
        cli(*shlex.split(refused.stderr.split("`")[1])[1:])
        cli(*recover, "--identity", tmp_path / "copy/admin.pem")
        shutil.copy(tmp_path / "copy/admin.pem", certs)

        nodes.start_node(0)
        nodes.wait_ready()
        assert_only_ann_is_refused(cluster, 2, certs)
        blocking_until((tmp_path / "copy/ann.revoked").exists)


def test_the_identity_that_a_refusal_names_recovers_the_cluster(certs: Path) -> None:
    cluster = cluster_of(3, certs)
    with cluster as nodes:
        assert writes_natively(cluster.addresses[2], certs / "bob.pem")
        as_admin(cluster, "access", "revoke", "ann")
        for i in range(3):
            nodes.stop_node(i)
        nodes.start_node(2)

        place = "--connect", cluster.addresses[2], "--identity", certs / "admin.pem"
        recover = "topology", "recover", "--lost", "n0,n1", "--confirm", "dht", *place
        cli(*shlex.split(attempt(*recover).stderr.split("`")[1])[1:])
        cli(*recover)
        assert cli("get", "k", *place).stdout == "v"
        assert_only_ann_is_refused(cluster, 2, certs)


def test_an_admins_command_waits_until_a_restarted_node_has_the_roles(certs: Path) -> None:
    cluster = cluster_of(2, certs)
    with cluster as nodes:
        nodes.stop_node(0)
        nodes.stop_node(1)
        nodes.start_node(1)
        peer = cluster.node(1).announced["pid"]
        os.kill(peer, signal.SIGSTOP)
        try:
            nodes.start_node(0)
            thaw = threading.Timer(1.5, os.kill, (peer, signal.SIGCONT))
            thaw.start()
            words = "access", "set", "agent", "--connect", cluster.addresses[0], "--identity", certs / "admin.pem"
            assert main(list(map(str, words))) == 0
            thaw.join()
        finally:
            os.kill(peer, signal.SIGCONT)


def test_a_revocation_holds_in_a_new_or_restored_cluster_with_the_same_certificates(
    certs: Path, tmp_path: Path
) -> None:
    first, second = cluster_of(1, certs), cluster_of(1, certs)
    with first:
        as_admin(first, "snapshot", "--to", tmp_path / "backup")
        as_admin(first, "access", "revoke", "ann")
    with second:
        assert not writes_natively(second.addresses[0], certs / "ann.pem")
        assert "repeat them with `agi-dht access revoke`" in as_admin(second, "restore", tmp_path / "backup").stderr
        assert "ann is revoked" in as_admin(second, "access", "show").stdout
        assert_only_ann_is_refused(second, 0, certs)
