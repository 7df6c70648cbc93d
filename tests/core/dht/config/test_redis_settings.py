"""The effects of the Redis port's settings."""

from __future__ import annotations

import os
import socket
import stat
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
import redis
from effects import effect_of
from end_to_end.process_harness import node, options

from agi.core.dht.protocol.access import USER, Principal
from agi.core.dht.security.authority import authority_for_users

pytestmark = pytest.mark.real_time


def _client(port: int) -> redis.Redis:
    return redis.Redis(port=port, socket_timeout=20)


@effect_of("redis.port")
async def test_redis_port_is_enabled_only_if_configured(tmp_path: Path) -> None:
    async with node(tmp_path, name="without") as without:
        assert without.announced["redis_port"] is None
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        wanted = free.getsockname()[1]
    async with node(tmp_path, "--set", f"redis.port={wanted}", name="with") as running:
        assert running.announced["redis_port"] == wanted
        assert _client(wanted).ping()


@pytest.mark.linux
@effect_of("redis.allow_users")
async def test_only_the_listed_users_may_use_the_port(tmp_path: Path) -> None:
    """The owner stands in for another user. end_to_end/test_closed_by_default.py has real ones."""
    for user, reply in ((os.geteuid(), b"+PONG"), (os.geteuid() + 1, b"-DENIED")):
        settings = {"redis.port": "0", "security.admit_owner": "false", "redis.allow_users": str(user)}
        async with node(tmp_path, *options(settings), name=str(user)) as running:
            with socket.create_connection(("127.0.0.1", running.announced["redis_port"]), 20) as sock:
                sock.sendall(b"PING\r\n")
                assert sock.recv(100).startswith(reply)


async def test_with_certificates_the_port_has_a_socket_to_its_node(tmp_path: Path) -> None:
    """The Redis port needs the socket to act for individual users, even if it is disabled for other clients."""
    settings = ("--set", "redis.port=0", "--set", "network.unix_socket=", "--certs", tmp_path / "certs")
    async with node(tmp_path, *settings) as running:
        identity = str(tmp_path / "certs/admin.pem")
        client = redis.Redis(
            port=running.announced["redis_port"], socket_timeout=20, ssl=True, ssl_certfile=identity,
            ssl_keyfile=identity, ssl_ca_certs=str(tmp_path / "certs/ca.crt"), ssl_check_hostname=False,
        )  # fmt: skip
        assert client.set("k", "v")
        assert client.get("k") == b"v"


@pytest.fixture
def path() -> Iterator[Path]:
    """A path that is short enough for a Unix socket."""
    with tempfile.TemporaryDirectory() as folder:
        yield Path(folder, "r", "redis.sock")


@effect_of("redis.unix_socket")
async def test_the_unix_socket_is_private_and_needs_no_port(tmp_path: Path, path: Path) -> None:
    async with node(tmp_path, "--redis-socket", path) as running:
        assert running.announced["redis_port"] is None
        assert stat.S_IMODE(path.stat().st_mode) == 0o600
        with redis.Redis.from_url(f"unix://{path}?db=1", socket_timeout=20) as client:
            assert client.set("k", "v")
            assert client.get("k") == b"v"
            assert client.client_info()["addr"] == f"{path}:0"
    assert not path.exists()


async def test_with_certificates_the_unix_socket_needs_a_password(tmp_path: Path, path: Path) -> None:
    settings = ("--set", "redis.port=0", "--set", f"redis.unix_socket={path}", "--certs", tmp_path / "certs")
    async with node(tmp_path, *settings) as running:
        password = authority_for_users(tmp_path / "certs", "dht").password(Principal("dht", USER, "ann", ("reader",)))
        for wrong in (None, "wrong"):
            with pytest.raises(redis.AuthenticationError):
                redis.Redis(unix_socket_path=str(path), password=wrong, socket_timeout=20, retry=None).get("k")
        with redis.Redis(unix_socket_path=str(path), password=password, socket_timeout=20) as client:
            assert client.get("k") is None
            with pytest.raises(redis.exceptions.NoPermissionError):
                client.set("k", "v")
        with socket.create_connection(("127.0.0.1", running.announced["redis_port"]), 20) as plain:
            plain.sendall(b"PING\r\n")
            assert b"requires TLS" in plain.recv(100)


@effect_of("redis.flush")
async def test_flush_is_refused_unless_enabled(tmp_path: Path) -> None:
    for allowed in (False, True):
        settings = ("--set", "redis.port=0", "--set", f"redis.flush={str(allowed).lower()}")
        async with node(tmp_path, *settings, name=str(allowed)) as running:
            client = _client(running.announced["redis_port"])
            client.set("k", "v")
            if allowed:
                assert client.flushdb()
                assert client.get("k") is None
                continue
            with pytest.raises(redis.ResponseError, match=r"redis\.flush"):
                client.flushdb()
            assert client.get("k") == b"v"
