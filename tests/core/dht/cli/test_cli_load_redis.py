"""`load redis://` against real servers: it copies everything, or names what it left out and exits with code 26."""

from __future__ import annotations

import contextlib
import json
import socket
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import redis
from tests.core.dht.contract.storage_harness import RedisServer, redis_server
from waiting import blocking_until

from agi.core.dht.cli.transfer import redis_servers, redis_source
from agi.core.dht.cli.transfer.redis_source import RedisSource
from agi.core.dht.cli.transfer.rows import LoadItem
from agi.core.dht.errors import ConnectFailed
from agi.core.dht.redis.model.values import load as decoded

PASSWORD = "hunter2"


@pytest.fixture
def server(tmp_path: Path) -> Iterator[RedisServer]:
    with redis_server(tmp_path, "--databases", "32") as server:
        yield server


@pytest.fixture
def source(server: RedisServer) -> Iterator[Any]:
    with redis.Redis(port=server.port) as source:
        yield source


def items_of(url: str) -> Iterator[LoadItem]:
    with contextlib.closing(RedisSource(url, print)) as source:
        yield from source.items("")


def read(url: str) -> tuple[dict[str, Any], dict[str, str]]:
    """Returns the values and the errors of an import."""
    items = list(items_of(url))
    return (
        {item.key: decoded(item.value) for item in items if item.key},
        {item.source: item.error for item in items if item.error},
    )


def intercept(monkeypatch: pytest.MonkeyPatch, reply: Callable[[tuple[Any, ...], Any], Any]) -> None:
    """Sends commands one at a time, and passes each with the server's reply through `reply`."""
    real = redis_servers.Server.pipeline
    monkeypatch.setattr(
        redis_servers.Server, "pipeline", lambda self, commands: [reply(one, *real(self, [one])) for one in commands]
    )


@pytest.mark.parametrize("query", ["", "?protocol=2", "?protocol=3", "?decode_responses=True"])
def test_values_do_not_depend_on_the_protocol(server: RedisServer, source: Any, query: str) -> None:
    scores = {b"de": 0.1, b"fr": float("inf"), b"\xff": -1e-300}
    source.zadd("z", scores)
    source.hset("h", mapping={b"\xff": b""})
    source.set("empty", b"")
    assert read(f"valkey://127.0.0.1:{server.port}/0{query}") == ({"z": scores, "h": {b"\xff": b""}, "empty": b""}, {})


def test_a_second_import_overwrites_keys_and_deletes_none(dht: Any, server: RedisServer, source: Any) -> None:
    for values in ({"changed": "old", "deleted": "old"}, {"changed": "new"}):
        source.flushdb()
        source.mset(values)
        assert dht("load", f"{server.url}/0", "--prefix", "twice:").code == 0
    assert [dht("get", f"twice:{key}").out.strip() for key in ("changed", "deleted")] == [b"new", b"old"]


def test_all_databases_are_imported_unless_the_url_names_one(dht: Any, server: RedisServer, source: Any) -> None:
    for database in (0, 5, 20):
        with redis.Redis(port=server.port, db=database) as one:
            one.set("k", database)
    values, errors = read(server.url)
    assert values == {"k": b"0", "resp:db5:k": b"5", "resp:db20:k": b"20"}
    assert list(errors) == ["database 20"]
    assert read(f"{server.url}/0") == ({"k": b"0"}, {})
    assert dht("load", f"{server.url}/5", "--prefix", "old:").code == 0
    assert dht("get", "resp:db5:old:k").out == b"5"
    source.execute_command("ACL", "SETUSER", "default", "-select", "-info")
    assert "end the URL with /0" in read(server.url)[1]["database 1 and above"]


def test_the_import_continues_after_any_number_of_bad_keys(dht: Any, server: RedisServer, source: Any) -> None:
    source.mset({f"{kind}:{number}": number for kind in ("app", "other") for number in range(1100)})
    source.set("app:far", 1, ex=9_999_999_999)
    source.set("app:" + "k" * 1018, "too long with the prefix")
    source.execute_command("ACL", "SETUSER", "app", "on", f">{PASSWORD}", "~app:*", "+@read", "+@connection")
    done = dht("load", f"redis://app:{PASSWORD}@127.0.0.1:{server.port}", "--prefix", "acl:", "--json")
    report = json.loads(done.out)
    assert (done.code, report["loaded"], len(report["failed"]), report["stopped"]) == (26, 1101, 1101, None)
    assert "shortened to the limit of 100 years, starting with 'app:far'" in done.err
    assert PASSWORD not in done.err
    assert dht("get", "acl:app:far", "--json").json["expires_at"] / 1000 > time.time() + 99 * 365 * 86400


def test_a_skipped_key_fails_the_import(dht: Any, server: RedisServer, source: Any) -> None:
    source.set("lock:order", "mine")
    done = dht("load", server.url)
    assert done.code == 26
    assert "skipped: lock:order" in done.err


def test_a_slow_import_does_not_extend_ttls(
    dht: Any, server: RedisServer, source: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    source.set("slow", 1, ex=1000)
    [item] = items_of(server.url)
    now = time.monotonic()
    with monkeypatch.context() as patch:
        patch.setattr(time, "monotonic", lambda: now + 600)
        assert 0 < (item.ttl_left() or 0) <= 400
    intercept(monkeypatch, lambda command, reply: 0 if command[0] == "PTTL" else reply)  # Its last millisecond.
    assert dht("load", server.url).code == 0
    blocking_until(lambda: dht("get", "slow").code == 3)


def test_a_key_that_changes_while_it_is_read_is_read_again(
    server: RedisServer, source: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    source.mset({"retyped": 1, "deleted": 1, "replaced": "old"})
    source.sadd("emptied", 1)
    source.expire("replaced", 1000)
    changes = {
        ("TYPE", b"retyped"): lambda: (source.delete("retyped"), source.rpush("retyped", "a")),
        ("PTTL", b"deleted"): lambda: source.delete("deleted"),
        ("PTTL", b"emptied"): lambda: source.delete("emptied"),
        ("GET", b"replaced"): lambda: source.set("replaced", "new"),
    }
    intercept(monkeypatch, lambda command, reply: (changes.pop(command, list)(), reply)[1])
    monkeypatch.setattr(redis_source, "READ_BYTES", 1)
    assert read(server.url) == ({"retyped": [b"a"], "replaced": b"new"}, {})
    assert not changes


def test_hash_fields_never_outlive_their_ttl(server: RedisServer, source: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    ttls = {b"name": -1, b"token": 600_000, b"expired": -2}
    for key in ("login", "brief"):
        source.hset(key, mapping=dict.fromkeys(ttls, 1))
    source.expire("brief", 300)
    # HPTTL requires Redis 7.4, which is newer than some distributions' package.
    intercept(monkeypatch, lambda command, reply: [*map(ttls.get, command[4:])] if command[0] == "HPTTL" else reply)
    values, errors = read(server.url)
    assert values == {"login": {b"name": b"1"}, "brief": {b"name": b"1", b"token": b"1"}}
    assert list(errors) == ["login"]
    assert "'token'" in errors["login"]


def test_a_scan_survives_a_closed_connection_but_not_a_restart(server: RedisServer) -> None:
    with redis.Redis(port=server.port, db=2) as source:
        source.mset({f"k{number}": 1 for number in range(1500)})
        items = items_of(server.url)
        first = next(items)
        source.client_kill_filter(_type="normal")
        assert {item.key for item in (first, *items)} == {f"resp:db2:k{number}" for number in range(1500)}
    items = items_of(server.url)
    next(items)
    server.restart()
    assert "remaining keys were not imported" in list(items)[-1].error


def test_a_replica_that_is_out_of_sync_is_reported(server: RedisServer, source: Any, capsys: Any) -> None:
    with socket.socket() as primary:
        primary.bind(("127.0.0.1", 0))
        source.set("k", 1)
        items = items_of(server.url)
        assert next(items).key == "k"
        source.replicaof(*primary.getsockname())
        assert "not in sync" in next(items).error
        assert ["not in sync" in item.error for item in items_of(server.url)] == [True, False]
        source.execute_command("ACL", "SETUSER", "default", "-info")
        assert read(server.url) == ({"k": b"1"}, {})
        assert "requires INFO" in capsys.readouterr().out


def test_a_collection_with_an_oversized_member_is_left_out(server: RedisServer, source: Any) -> None:
    member = bytes(9 << 20)
    source.rpush("list", "a", member, "b")
    source.xadd("stream", {"f": member})
    source.hset("hash", "f", member)
    values, errors = read(server.url)
    assert not values
    assert errors.keys() == {"list", "stream", "hash"}
    assert all("under 8 MiB" in error for error in errors.values())


def test_every_primary_of_a_cluster_is_read(tmp_path: Path) -> None:
    with contextlib.ExitStack() as stack:
        servers = []
        nodes = []
        buses = []
        for name, slots in (("a", (0, 8191)), ("b", (8192, 16383))):
            (tmp_path / name).mkdir()
            with socket.create_server(("127.0.0.1", 0)) as free:
                buses.append(free.getsockname()[1])
            options = ("--cluster-enabled", "yes", "--cluster-port", str(buses[-1]))
            servers.append(stack.enter_context(redis_server(tmp_path / name, *options)))
            nodes.append(stack.enter_context(redis.Redis(port=servers[-1].port)).execute_command)
            nodes[-1]("CLUSTER", "ADDSLOTSRANGE", *slots)
            nodes[-1]("CLUSTER", "SET-CONFIG-EPOCH", len(nodes))
        url = servers[0].url
        assert read(url)[1] == {url: "8192 hash slots have no primary"}
        nodes[0]("CLUSTER", "MEET", "127.0.0.1", servers[1].port, buses[1])
        blocking_until(lambda: all("cluster_state:ok" in str(node("CLUSTER", "INFO")) for node in nodes))
        values = {f"user:{number}": b"%d" % number for number in range(100)}
        for key, value in values.items():
            nodes[nodes[0]("CLUSTER", "KEYSLOT", key) >= 8192]("SET", key, value)
        assert read(url) == (values, {})

        # An aborted migration leaves a stale copy, which SCAN lists on a node that does not serve it.
        slot = nodes[0]("CLUSTER", "KEYSLOT", "user:0")
        owner = nodes[slot >= 8192]
        other = nodes[slot < 8192]
        other("CLUSTER", "SETSLOT", slot, "IMPORTING", owner("CLUSTER", "MYID"))
        other("ASKING")
        other("SET", "user:0", "stale")
        other("CLUSTER", "SETSLOT", slot, "STABLE")
        assert read(url) == (values, {})

        for node in nodes:
            node("ACL", "SETUSER", "reader", "on", ">word", "~*", "+@read", "+@connection")
        restricted = url.replace("//", "//reader:word@")
        with pytest.raises(ConnectFailed, match="Redis Cluster requires CLUSTER SLOTS"):
            read(restricted)
        for node in nodes:
            node("ACL", "SETUSER", "reader", "+cluster|slots", "+cluster|nodes")
        assert read(restricted) == (values, {})

        items = items_of(url)
        next(items)
        nodes[0]("CLUSTER", "SETSLOT", 0, "MIGRATING", nodes[1]("CLUSTER", "MYID"))
        assert any("hash slots moved" in item.error for item in items)
        nodes[0]("CLUSTER", "SETSLOT", 0, "STABLE")

        servers[1].kill()
        some, errors = read(url)
        assert 0 < len(some) < len(values)
        assert list(errors) == [servers[1].url]


@pytest.mark.parametrize(
    "url",
    [
        "redis://ann:{password}@{address}/0",
        "valkey://ann:{password}@{address}",
        "REDIS://:{password}@{address}",
        "redis://{address}/0?password={password}",
        "redis://{address}/0?password=a&{password}=b",
        "redis://{address}/{password}",
        "redis://:{password}/x@{address}",
        "redis://:{password}#x@{address}",
        "redis://:{password}?x@{address}",
        "redis://:[{password}]@{address}",
        "redis+sentinel://:{password}@{address}",
        "redis:/:{password}@{address}",
        "ann:{password}@{address}",
        "unix://{folder}/redis.sock?db=0&password={password}",
    ],
)
def test_errors_never_show_the_password(dht: Any, server: RedisServer, tmp_path: Path, url: str) -> None:
    done = dht("load", url.format(password=PASSWORD, address=f"127.0.0.1:{server.port}", folder=tmp_path))
    assert done.code in (10, 23)
    assert PASSWORD not in done.err
    assert not done.out


def test_a_server_without_auth_does_not_echo_the_password(dht: Any, tmp_path: Path) -> None:
    with redis_server(tmp_path, "--rename-command", "AUTH", "") as server:
        done = dht("load", server.url.replace("//", f"//:{PASSWORD}@"))
    assert done.code == 23
    assert PASSWORD not in done.err


def test_a_password_may_contain_special_characters(server: RedisServer, source: Any) -> None:
    source.set("k", 1)
    source.config_set("requirepass", "1!@#/?%")
    for url in (server.url.replace("//", "//:1!%40%23%2F%3F%25@"), f"{server.url}?password=1!@%23/?%25"):
        assert read(url) == ({"k": b"1"}, {})


def test_options_for_files_are_refused(dht: Any, server: RedisServer) -> None:
    assert dht("load", server.url, "--glob", "user:*").code == 2
