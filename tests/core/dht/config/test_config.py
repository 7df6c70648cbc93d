"""Configuration: every setting from every source, precedence, error locations, and the generated documents."""

from __future__ import annotations

import dataclasses
import doctest
import os
import re
import socket
import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from waiting import HANG_S

from agi.core.dht import config as config_module
from agi.core.dht import system
from agi.core.dht.config import ENVIRONMENT, KNOBS, Config, NodeConfig, RingConfig, load_config
from agi.core.dht.errors import ConfigError
from agi.core.dht.ring import Ring
from agi.core.dht.transport.handshake import new_hello
from agi.core.dht.types import Consistency

REPOSITORY = Path(__file__).parents[4]

# (key, default, then for YAML, environment and command line: the given text and the resulting value)
TABLE: list[tuple[str, object, tuple[str, object], tuple[str, object], tuple[object, object]]] = [
    ("dht.node.id", "", ("a", "a"), ("b", "b"), ("c", "c")),
    ("dht.node.advertise", "", ("h1:1", "h1:1"), ("h2:2", "h2:2"), (" [::1]:3 ", "[::1]:3")),
    ("dht.node.weight", 1.0, ("0.5", 0.5), ("2", 2.0), (3, 3.0)),
    ("dht.node.rack", "", ("007", "007"), ("r2", "r2"), ("r3", "r3")),
    ("dht.node.zone", "", ("no", "no"), ("z2", "z2"), ("z3", "z3")),
    ("dht.node.numa", "", ("0", "0"), ("1", "1"), ("12", "12")),
    ("dht.node.per_host", 1, ("2", 2), ("3", 3), ("4", 4)),
    ("dht.cluster.name", "dht", ("one", "one"), ("two", "two"), ("three", "three")),
    (
        "dht.cluster.bootstrap_nodes",
        (),
        ("['127.0.0.1:1', '[::1]:2']", ("127.0.0.1:1", "[::1]:2")),
        ("localhost:3, 127.0.0.1:4", ("localhost:3", "127.0.0.1:4")),
        (["localhost:5"], ("localhost:5",)),
    ),
    ("dht.cluster.expected_nodes", 0, ("3", 3), ("5", 5), (7, 7)),
    (
        "dht.cluster.replaces",
        "",
        ("''", ""),
        ("", ""),
        ("", ""),
    ),  # It needs peers: test_replaces_is_read_from_every_source_and_requires_peers covers it.
    (
        "dht.cluster.force_start_without",
        (),
        ("[]", ()),
        ("", ()),
        ((), ()),
    ),  # test_force_start_without_must_list_bootstrap_nodes covers it.
    ("dht.cluster.stay_out", False, ("true", True), ("FALSE", False), (True, True)),
    ("dht.replication.factor", 3, ("1", 1), ("5", 5), (7, 7)),
    (
        "dht.replication.read_consistency",
        Consistency.QUORUM,
        ("ONE", Consistency.ONE),
        ("all", Consistency.ALL),
        (Consistency.ONE, Consistency.ONE),
    ),
    (
        "dht.replication.write_consistency",
        Consistency.QUORUM,
        ("one", Consistency.ONE),
        ("ALL", Consistency.ALL),
        (Consistency.ONE, Consistency.ONE),
    ),
    ("dht.ring.virtual_nodes", 150, ("1", 1), ("64", 64), (10000, 10000)),
    ("dht.ring.hash_algorithm", "xxh3", ("md5", "md5"), ("XXH3", "xxh3"), ("md5", "md5")),
    ("dht.storage.backend", "rocksdb", ("memory", "memory"), ("rocksdb", "rocksdb"), ("memory", "memory")),
    ("dht.storage.path", "./dht-data/{node_id}", ("/a", "/a"), ("/b", "/b"), (Path("c"), "c")),
    ("dht.storage.cache_size_mb", 64, ("8", 8), ("64", 64), (1024, 1024)),
    ("dht.storage.memory_max_mb", None, ("512", 512), ("auto", None), (1024, 1024)),
    ("dht.storage.wal_sync", "group", ("none", "none"), ("interval", "interval"), ("group", "group")),
    ("dht.storage.wal_sync_interval_ms", 100, ("1", 1), ("50", 50), (60000, 60000)),
    (
        "dht.storage.redis_url",
        "",
        ("redis://a", "redis://a"),
        ("unix:///b", "unix:///b"),
        ("rediss://c:1/2", "rediss://c:1/2"),
    ),
    ("dht.storage.key_file", "", ("/a.key", "/a.key"), ("", ""), (Path("b.key"), "b.key")),
    ("dht.storage.lock_wait_ms", 0, ("1", 1), ("500", 500), (3600000, 3600000)),
    ("dht.storage.snapshots_expected", False, ("true", True), ("false", False), (True, True)),
    ("dht.shared.prefixes", (), ("a-", ("a-",)), ("a-, b", ("a-", "b")), (["x:"], ("x:",))),
    ("dht.shared.size_mb", 64, ("1", 1), ("2", 2), (1048576, 1048576)),
    ("dht.shared.readers", "owner", ("group", "group"), ("ALL", "all"), ("owner", "owner")),
    ("dht.network.host", "auto", ("::1", "::1"), ("localhost", "localhost"), ("0.0.0.0", "0.0.0.0")),
    ("dht.network.port", 7000, ("0", 0), ("1", 1), ("63535", 63535)),
    ("dht.network.unix_socket", "auto", ("/a.sock", "/a.sock"), ("", ""), ("/b.sock", "/b.sock")),
    ("dht.network.timeout_ms", 2000, ("10", 10), ("100", 100), (600000, 600000)),
    ("dht.network.retry_count", 3, ("0", 0), ("1", 1), (10, 10)),
    ("dht.network.connection_pool_size", 2, ("1", 1), ("3", 3), (64, 64)),
    ("dht.network.transport", "tcp", ("ucx", "ucx"), ("TCP", "tcp"), ("ucx", "ucx")),
    ("dht.network.ucx_bytes_min", 262144, ("1", 1), ("65536", 65536), (17825792, 17825792)),
    ("dht.network.reuse_port", False, ("true", True), ("FALSE", False), (True, True)),
    ("dht.network.drain_timeout_ms", 10000, ("0", 0), ("1", 1), (600000, 600000)),
    ("dht.security.certs", "", ("/certs", "/certs"), ("", ""), ("~/c", "~/c")),
    ("dht.security.mode", "required", ("optional", "optional"), ("required", "required"), ("optional", "optional")),
    ("dht.security.admit_owner", True, ("false", False), ("TRUE", True), (False, False)),
    ("dht.security.names", (), ("[a.b, c]", ("a.b", "c")), ("*.d, ::2", ("*.d", "::2")), (["e"], ("e",))),
    ("dht.redis.port", "off", ("6379", "6379"), ("0", "0"), ("false", "off")),
    ("dht.redis.allow_users", (), ("[ann, bob]", ("ann", "bob")), ("cy, 7", ("cy", "7")), (["di"], ("di",))),
    ("dht.redis.unix_socket", "", ("/run/a.sock", "/run/a.sock"), ("b.sock", "b.sock"), ("c.sock", "c.sock")),
    ("dht.redis.flush", False, ("true", True), ("FALSE", False), (True, True)),
    ("dht.versions.max_clock_skew_ms", 5000, ("1", 1), ("250", 250), (3600000, 3600000)),
    ("dht.requests.hedge_percentile", 0.95, ("0.5", 0.5), ("0.9", 0.9), (0.99, 0.99)),
    ("dht.requests.hedge_budget", 0.05, ("0", 0.0), ("0.1", 0.1), (1, 1.0)),
    ("dht.requests.dedup_entries", 65536, ("1", 1), ("2", 2), (16777216, 16777216)),
    ("dht.requests.pending_bytes_max_mb", 256, ("16", 16), ("17", 17), (65536, 65536)),
    ("dht.requests.queue_ms", 500, ("10", 10), ("11", 11), (60000, 60000)),
    ("dht.health.preset", "lan", ("local", "local"), ("WAN", "wan"), ("lan", "lan")),
    ("dht.health.heartbeat_interval_ms", None, ("400", 400), ("auto", None), (600000, 600000)),
    ("dht.health.probe_timeout_ms", None, ("10", 10), ("AUTO", None), (250, 250)),
    ("dht.health.failure_threshold", 2, ("1", 1), ("3", 3), (100, 100)),
    ("dht.health.indirect_probes", 3, ("0", 0), ("1", 1), (100, 100)),
    ("dht.health.suspicion_mult", None, ("1", 1), ("auto", None), (100, 100)),
    ("dht.health.suspicion_max_mult", 6, ("1", 1), ("2", 2), (100, 100)),
    ("dht.health.recovery_timeout_ms", None, ("20", 20), ("auto", None), (3600000, 3600000)),
    ("dht.health.gossip_interval_ms", None, ("10", 10), ("auto", None), (60000, 60000)),
    ("dht.health.gossip_nodes", 3, ("0", 0), ("1", 1), (100, 100)),
    ("dht.health.retransmit_mult", 4, ("1", 1), ("2", 2), (100, 100)),
    ("dht.health.sync_interval_ms", None, ("100", 100), ("auto", None), (3600000, 3600000)),
    ("dht.health.awareness_max", 8, ("0", 0), ("1", 1), (100, 100)),
    ("dht.hints.bytes_max_mb", 128, ("0", 0), ("1", 1), (65536, 65536)),
    ("dht.hints.age_max_s", 10800, ("1", 1), ("2", 2), (2592000, 2592000)),
    ("dht.hints.replay_bytes_per_s", 16777216, ("1024", 1024), ("1025", 1025), (1 << 34, 1 << 34)),
    ("dht.repair.interval_ms", 20_000, ("0", 0), ("500", 500), (86_400_000, 86_400_000)),
    ("dht.repair.bytes_per_s", 67_108_864, ("1024", 1024), ("5000", 5000), (1 << 34, 1 << 34)),
    ("dht.repair.build_keys_per_s", 200_000, ("100", 100), ("101", 101), (10_000_000, 10_000_000)),
    ("dht.repair.scrub_bytes_per_s", 1_048_576, ("0", 0), ("1", 1), (1 << 34, 1 << 34)),
    ("dht.migration.bytes_per_s", 134_217_728, ("1024", 1024), ("5000", 5000), (1 << 34, 1 << 34)),
    ("dht.migration.join_timeout_ms", 300_000, ("1000", 1000), ("2000", 2000), (86_400_000, 86_400_000)),
    ("dht.migration.eviction_timeout_ms", 3_600_000, ("0", 0), ("1", 1), (2_592_000_000, 2_592_000_000)),
    ("dht.reclaim.interval_ms", 600_000, ("0", 0), ("500", 500), (86_400_000, 86_400_000)),
    ("dht.reclaim.lag_ms", 60_000, ("0", 0), ("500", 500), (86_400_000, 86_400_000)),
    ("dht.reclaim.trust_unknown_locks", False, ("true", True), ("FALSE", False), (True, True)),
    ("dht.expiry.sweep_interval_ms", 1000, ("10", 10), ("11", 11), (3600000, 3600000)),
    ("dht.expiry.sweep_step", 1000, ("1", 1), ("2", 2), (100000, 100000)),
    ("dht.expiry.parts_interval_ms", 21600000, ("1000", 1000), ("1001", 1001), (604800000, 604800000)),
    ("dht.expiry.finished_queue_ms", 86400000, ("0", 0), ("1", 1), (31622400000, 31622400000)),
    ("dht.search.memory_max_mb", 1024, ("1", 1), ("2", 2), (1 << 24, 1 << 24)),
    ("dht.audit.level", "auto", ("access", "access"), ("WRITES", "writes"), ("all", "all")),
    ("dht.audit.path", "", ("/a", "/a"), ("", ""), (Path("b"), "b")),
    ("dht.audit.keep_mb", 1024, ("4", 4), ("100", 100), (5000, 5000)),
    ("dht.observability.log_level", "info", ("debug", "debug"), ("WARNING", "warning"), ("error", "error")),
    ("dht.observability.log_format", "auto", ("json", "json"), ("console", "console"), ("auto", "auto")),
    ("dht.observability.log_file_mb", 256, ("1", 1), ("0", 0), (256, 256)),
    ("dht.observability.slow_request_ms", 500, ("0", 0), ("1", 1), (600000, 600000)),
    ("dht.observability.export_spans", False, ("true", True), ("false", False), (True, True)),
]


def write(folder: Path, text: str) -> Path:
    path = folder / "dht.yaml"
    path.write_text(text, encoding="utf-8")
    return path


def yaml_of(folder: Path, key: str, text: str) -> Path:
    root, group, name = key.split(".")
    return write(folder, f"{root}:\n  {group}:\n    {name}: {text}\n")


def variable_of(key: str) -> str:
    return key.upper().replace(".", "_")


def source_of(config: Config, key: str) -> str:
    return next(source for name, _, source in config.describe() if name == key)


def refused(path: Path | None = None, environ: dict[str, str] | None = None, **overrides: object) -> str:
    """Returns the error of a configuration. The keyword `network__port` stands for `dht.network.port`."""
    with pytest.raises(ConfigError) as caught:
        load_config(path, environ or {}, {key.replace("__", "."): value for key, value in overrides.items()})
    return str(caught.value)


# --- every setting


def test_sample_table_covers_every_setting() -> None:
    assert [row[0] for row in TABLE] == list(KNOBS)


@pytest.mark.parametrize(("key", "default", "in_yaml", "in_environ", "in_overrides"), TABLE, ids=[r[0] for r in TABLE])
def test_every_setting_is_read_from_every_source_in_order_of_precedence(
    tmp_path: Path,
    key: str,
    default: object,
    in_yaml: tuple[str, object],
    in_environ: tuple[str, object],
    in_overrides: tuple[object, object],
) -> None:
    path = yaml_of(tmp_path, key, in_yaml[0])
    environ = {variable_of(key): in_environ[0], "PATH": "/bin"}
    needed = {"dht.security.mode": "off"} if key == "dht.network.transport" else {}
    overrides = {key: in_overrides[0]} | needed
    for expected, config, source in (
        (default, load_config(None, {}, {}), "default"),
        (in_yaml[1], load_config(path, {}, needed), f"{path}:3"),
        (in_environ[1], load_config(None, environ, {}), f"environment variable {variable_of(key)}"),
        (in_overrides[1], load_config(None, {}, overrides), "command line"),
        (in_environ[1], load_config(path, environ, {}), f"environment variable {variable_of(key)}"),
        (in_overrides[1], load_config(path, {}, overrides), "command line"),
        (in_overrides[1], load_config(None, environ, overrides), "command line"),
        (in_overrides[1], load_config(path, environ, overrides), "command line"),
    ):
        assert config.value(key) == expected
        assert type(config.value(key)) is type(expected)
        assert source_of(config, key).startswith(source)
        others = [row for row in config.describe() if row[0] not in (key, *needed) and not row[2].startswith("default")]
        assert others == []


def test_force_start_without_must_list_bootstrap_nodes(tmp_path: Path) -> None:
    key = "dht.cluster.force_start_without"
    peers = "localhost:1,localhost:2,localhost:3"
    path = yaml_of(tmp_path, key, "['localhost:1']")
    environ = {"DHT_PEERS": peers}
    assert load_config(path, environ, {}).cluster.force_start_without == ("localhost:1",)
    environ[variable_of(key)] = "localhost:2"
    assert load_config(path, environ, {}).cluster.force_start_without == ("localhost:2",)
    assert load_config(path, environ, {key: ["localhost:3"]}).cluster.force_start_without == ("localhost:3",)
    message = refused(path, {"DHT_PEERS": "localhost:9"})
    assert message == f"{key} ({path}:3): localhost:1 is not one of dht.cluster.bootstrap_nodes"


def test_replaces_is_read_from_every_source_and_requires_peers(tmp_path: Path) -> None:
    key = "dht.cluster.replaces"
    path = yaml_of(tmp_path, key, "n1")
    environ = {"DHT_PEERS": "localhost:1"}
    assert load_config(path, environ, {}).cluster.replaces == "n1"
    environ[variable_of(key)] = "n2"
    assert load_config(path, environ, {}).cluster.replaces == "n2"
    assert load_config(path, environ, {key: "host:7000"}).cluster.replaces == "host:7000"
    for peers in ("", "127.0.0.1:7000"):  # There is no peer, or only this node itself.
        message = refused(path, {"DHT_PEERS": peers})
        assert message.startswith(f"{key} ({path}:3) is 'n1', but no other member is named")
        assert "--peers" in message


def test_short_variable_names() -> None:
    config = load_config(None, {"DHT_NODE_ID": "n", "DHT_PORT": "7100", "DHT_PEERS": "localhost:7000"}, {})
    assert (config.node.id, config.network.port) == ("n", 7100)
    assert config.cluster.bootstrap_nodes == ("localhost:7000",)
    assert source_of(config, "dht.network.port") == "environment variable DHT_PORT"
    assert load_config(None, {"DHT_PORT": "7", "DHT_NETWORK_PORT": "7"}, {}).network.port == 7
    message = refused(environ={"DHT_PORT": "7", "DHT_NETWORK_PORT": "8"})
    assert message == (
        "environment variables DHT_NETWORK_PORT and DHT_PORT both set dht.network.port, to different values"
    )


def test_variables_are_unambiguous() -> None:
    assert len(ENVIRONMENT) == len(KNOBS) + 2
    assert set(ENVIRONMENT.values()) == set(KNOBS)


def test_command_line_options_that_were_not_given_change_nothing() -> None:
    assert load_config(None, {"DHT_PORT": "7100"}, {"dht.network.port": None}).network.port == 7100
    assert load_config(None, {}, {"network.port": 7200}).network.port == 7200


def test_lists_may_be_one_string_in_yaml(tmp_path: Path) -> None:
    path = yaml_of(tmp_path, "dht.cluster.bootstrap_nodes", "localhost:1, localhost:2")
    assert load_config(path, {}, {}).cluster.bootstrap_nodes == ("localhost:1", "localhost:2")


@pytest.mark.parametrize(
    "text", ["", "# nothing\n", "dht:\n", "dht:\n  network:\n", "dht:\n  network:\n    # port: 1\n"]
)
def test_empty_file_gives_the_defaults(tmp_path: Path, text: str) -> None:
    assert load_config(write(tmp_path, text), {}, {}) == Config()


# --- errors


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("dth:\n  network: {}\n", "1: unknown key dth; the only top-level key is dht"),
        ("network:\n  port: 1\n", "1: unknown key network; the only top-level key is dht: write network below it"),
        ("dht:\n  netwrok:\n    port: 1\n", "2: unknown key dht.netwrok; did you mean dht.network?"),
        ("dht:\n\n  wealth:\n    port: 1\n", "3: unknown key dht.wealth; did you mean "),
        ("dht:\n  network:\n    prot: 1\n", "3: unknown key dht.network.prot; did you mean dht.network.port?"),
        ("dht:\n  ring:\n    factor: 1\n", "3: unknown key dht.ring.factor; did you mean dht.replication.factor?"),
        ("dht:\n  ring:\n    <<: {}\n", "3: unknown key dht.ring.<<; `agi-dht docs configuration` lists all"),
        ("dht:\n  network:\n    port: 1\n    port: 1\n", "4: port is given twice, first in line 3"),
        ("dht:\n  ring: {}\n  ring: {}\n", "3: ring is given twice, first in line 2"),
        ("dht: {}\ndht: {}\n", "2: dht is given twice, first in line 1"),
        ("dht:\n  network:\n    port: x\n", "3: dht.network.port must be an integer from 0 to 65535; got 'x'"),
        ("dht:\n  network:\n    port:\n", "3: dht.network.port must be an integer from 0 to 65535; got ''"),
        ("dht:\n  network:\n    port: [1]\n", "3: dht.network.port must be a single value: integer, 0 to 65535"),
        ("dht:\n  network: 7000\n", "2: dht.network must be a mapping of keys to values"),
        ("- dht\n", "1: the file must be a mapping of keys to values"),
        ("dht:\n  ? [a]\n  : 1\n", "2: a key must be a plain word"),
        (
            "dht:\n  cluster:\n    bootstrap_nodes:\n      - localhost:1\n      - localhost\n",
            "5: dht.cluster.bootstrap_nodes: 'localhost' is not host:port",
        ),
        (
            "dht:\n  cluster:\n    bootstrap_nodes:\n      - ['a:1']\n",
            "4: dht.cluster.bootstrap_nodes: each item must be an address",
        ),
        ("dht:\n  network:\n    port: 'x\n", ": not valid YAML: while scanning a quoted scalar, found unexpected end"),
        ("dht:\n  shared:\n    prefixes:\n      - plan:\n", "or prefix; quote it"),
        ("dht: {}\n---\ndht: {}\n", "3: the settings must be one YAML document; remove the `---` above"),
        ("dht: \x01\n", ": not valid YAML: "),
    ],
)
def test_errors_name_file_and_line_and_the_nearest_key(tmp_path: Path, text: str, message: str) -> None:
    path = write(tmp_path, text)
    found = refused(path)
    assert found.startswith(f"{path}:")
    assert message in found


@pytest.mark.parametrize("form", ["{}---\n", "---\n{}---\n# the end\n", "---\n---\n{}", "{}...\n"])
def test_empty_documents_are_ignored(tmp_path: Path, form: str) -> None:
    path = write(tmp_path, form.format("dht:\n  network:\n    port: 7005\n"))
    assert load_config(path, {}, {}).network.port == 7005


@pytest.mark.parametrize(
    ("given", "meant"),
    [
        ("timeout", "dht.network.timeout_ms or dht.health.probe_timeout_ms"),
        ("consistency", "dht.replication.read_consistency or dht.replication.write_consistency"),
        ("cluster.factor", "dht.replication.factor"),
        ("netwrok.reuse_prt", "dht.network.reuse_port"),
    ],
)
def test_a_misspelt_setting_is_compared_with_all(given: str, meant: str) -> None:
    assert refused(**{given.replace(".", "__"): "1"}).endswith(f"; did you mean {meant}?")


def test_settings_are_named_as_they_were_typed(tmp_path: Path) -> None:
    options = {"dht.network.port": "--port"}
    key = "dht.network.port"
    assert load_config(None, {}, {key: "7100"}, options).typed(key) == "--port"
    assert load_config(None, {}, {}, options).typed(key) == "--port"
    assert load_config(None, {"DHT_PORT": "7100"}, {}, options).typed(key) == "environment variable DHT_PORT"
    path = write(tmp_path, "dht:\n  network:\n    port: 7100\n")
    assert load_config(path, {}, {}, options).typed(key) == f"{key} ({path}:3)"


def test_unreadable_file_is_reported_with_the_reason(tmp_path: Path) -> None:
    assert refused(tmp_path / "none.yaml") == f"{tmp_path / 'none.yaml'}: cannot be read: No such file or directory"
    path = tmp_path / "latin.yaml"
    path.write_bytes(b"dht: \xe9\n")
    assert refused(path) == f"{path}: line 1 is not UTF-8 text: save it as UTF-8"


def test_errors_name_the_variable_and_the_nearest_one() -> None:
    assert refused(environ={"DHT_PROT": "1"}) == "environment variable DHT_PROT: unknown; did you mean DHT_PORT?"
    message = refused(environ={"DHT_NETWORK_TIMEOUT": "1"})
    assert message == "environment variable DHT_NETWORK_TIMEOUT: unknown; did you mean DHT_NETWORK_TIMEOUT_MS?"


@pytest.mark.parametrize("service", ["DHT", "DHT_CLIENT", "DHT_NETWORK", "DHT_STORAGE_PATH"])
def test_service_link_variables_are_ignored(service: str) -> None:
    links = {
        "SERVICE_HOST": "10.0.0.1",
        "SERVICE_PORT": "7000",
        "SERVICE_PORT_GRPC": "7000",
        "PORT": "tcp://10.0.0.1:7000",
        "PORT_7000_TCP": "tcp://10.0.0.1:7000",
        "PORT_7000_TCP_PROTO": "tcp",
        "PORT_7000_TCP_PORT": "7000",
        "PORT_7000_TCP_ADDR": "10.0.0.1",
        "NAME": "/web/dht",
        "ENV_LANG": "C.UTF-8",
    }
    environ = {f"{service}_{name}": value for name, value in links.items()}
    assert load_config(None, environ, {}) == Config()
    assert load_config(None, {**environ, "DHT_PORT": "7100"}, {}).network.port == 7100
    for misspelt in ("DHT_SERVICE", "DHT_PORTS", "DHT_NETWORK_PROT", "DHT_NAME"):
        assert f"environment variable {misspelt}: unknown; " in refused(environ={**environ, misspelt: "7000"})


def test_empty_variable_is_unset_unless_empty_is_a_valid_value() -> None:
    config = load_config(None, {"DHT_PORT": "", "DHT_REPLICATION_FACTOR": " ", "DHT_NETWORK_UNIX_SOCKET": ""}, {})
    assert (config.network.port, config.replication.factor, config.network.unix_socket) == (7000, 3, "")
    assert load_config(None, {"DHT_PEERS": ""}, {}).cluster.bootstrap_nodes == ()
    assert load_config(None, {"DHT_PORT": "", "DHT_NETWORK_PORT": "7100"}, {}).network.port == 7100


def test_errors_name_the_command_line() -> None:
    assert refused(network__prot=1) == "command line: unknown key dht.network.prot; did you mean dht.network.port?"
    assert refused(network__port=True).endswith("; got 'true'")


@pytest.mark.parametrize(
    ("key", "wrong"),
    [
        ("dht.node.id", ["two words", "n\n1", "é", "x" * 129]),
        ("dht.node.advertise", ["host", "host:0", "::1:7000", "host:65536"]),
        ("dht.node.weight", ["0", "-1", "nan", "inf", "101", "x"]),
        ("dht.node.rack", ["a b", "x" * 254]),
        ("dht.node.numa", ["-1", "auto", "0,1"]),
        ("dht.cluster.name", ["a b", "x" * 65]),
        ("dht.cluster.bootstrap_nodes", ["host", "host:70000", "a:1,b", "::1"]),
        ("dht.replication.factor", ["0", "8", "3.0", "-1", "1_0", "0x3"]),
        ("dht.replication.read_consistency", ["TWO", "2"]),
        ("dht.ring.virtual_nodes", ["0", "10001"]),
        ("dht.ring.hash_algorithm", ["sha1"]),
        ("dht.storage.backend", ["disk"]),
        ("dht.storage.cache_size_mb", ["7", "1048577"]),
        ("dht.storage.wal_sync", ["yes"]),
        ("dht.storage.redis_url", ["localhost:6379", "http://a"]),
        ("dht.shared.prefixes", ["x" * 65, ",".join(map(str, range(33)))]),
        ("dht.shared.readers", ["me"]),
        ("dht.network.host", ["a b", "[::1]"]),
        ("dht.network.port", ["-1", "65536"]),
        ("dht.network.unix_socket", ["/" + "x" * 100]),
        ("dht.network.timeout_ms", ["9", "600001"]),
        ("dht.network.retry_count", ["-1", "11"]),
        ("dht.requests.hedge_percentile", ["0.4", "1"]),
        ("dht.requests.hedge_budget", ["-0.1", "1.1"]),
        ("dht.observability.log_level", ["trace"]),
    ],
)
def test_invalid_values_are_refused(key: str, wrong: list[str]) -> None:
    for text in wrong:
        message = refused(environ={variable_of(key): text})
        assert message.startswith(f"environment variable {variable_of(key)}: {key}")


@pytest.mark.parametrize("key", ["dht.replication.read_consistency", "dht.replication.write_consistency"])
def test_every_consistency_level_is_accepted_and_documented(key: str) -> None:
    message = refused(environ={variable_of(key): "TWO"})
    for level in Consistency:
        assert load_config(None, {}, {key: level.name}).value(key) is level
        assert level.name in message
        assert f"`{level.name}`" in KNOBS[key].kind.accepts


def test_invalid_secret_is_not_shown() -> None:
    assert "hunter2" not in refused(storage__redis_url="http://:hunter2@host")


# --- rules that span settings


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        ({"ring.virtual_nodes": 10000, "node.weight": 7}, "exceeds the limit of 65536 points on the ring per node"),
        ({"storage.backend": "redis"}, "dht.storage.backend (command line) is redis: set dht.storage.redis_url"),
        ({"storage.path": "/x/{nodeid}"}, "unknown {nodeid}; only {node_id} is replaced"),
        (
            {"cluster.bootstrap_nodes": "localhost:7000,h:7000", "network.host": "127.0.0.1"},
            "dht.network.host (command line) is '127.0.0.1', so h:7000 cannot reach this node",
        ),
        (
            {"cluster.bootstrap_nodes": "10.0.0.1:7000", "network.host": "localhost"},
            "dht.network.host (command line) is 'localhost', so 10.0.0.1:7000 cannot reach this node",
        ),
    ],
)
def test_contradictory_settings_are_refused(overrides: dict[str, object], message: str) -> None:
    with pytest.raises(ConfigError, match=re.escape(message)):
        load_config(None, {}, overrides)


@pytest.mark.parametrize(
    "overrides",
    [
        {"network.port": 0},
        {"network.port": 65000},
        {"storage.backend": "redis", "storage.redis_url": "redis://localhost"},
        {"cluster.bootstrap_nodes": "localhost:1,127.0.0.2:1,[::1]:2", "network.host": "0.0.0.0"},
        {"cluster.bootstrap_nodes": "h:7000"},
        {"cluster.bootstrap_nodes": "h:7000", "network.host": "0.0.0.0"},
        {"cluster.bootstrap_nodes": "h:7000", "cluster.replaces": "n1"},
        {"cluster.bootstrap_nodes": "h:7000", "network.host": "10.0.0.1"},
        {"cluster.bootstrap_nodes": "h:7000", "network.host": "", "node.advertise": "h2:7000"},
        {"network.host": "::"},
    ],
)
def test_compatible_settings_are_accepted(overrides: dict[str, object]) -> None:
    load_config(None, {}, overrides)


def test_a_config_checks_itself_and_is_frozen() -> None:
    with pytest.raises(ConfigError, match="points on the ring"):
        Config(ring=RingConfig(virtual_nodes=10000), node=NodeConfig(weight=7))
    with pytest.raises(dataclasses.FrozenInstanceError):
        Config().network.port = 1  # type: ignore[misc]


# --- derived values


@pytest.mark.parametrize("name", ["data_port", "http_port"])
def test_a_removed_port_is_named_as_such_by_every_source(name: str, tmp_path: Path) -> None:
    (tmp_path / "c.yaml").write_text(f"dht:\n  network:\n    {name}: auto\n")
    for sources in (
        (tmp_path / "c.yaml", {}, {}),
        (None, {f"DHT_NETWORK_{name.upper()}": "0"}, {}),
        (None, {}, {f"network.{name}": 0}),
    ):
        with pytest.raises(ConfigError, match=f"(?i){name} was removed.*delete it") as raised:
            load_config(*sources)
        assert "network.port" not in str(raised.value)


@pytest.mark.parametrize(
    ("host", "address"),
    [
        ("10.0.0.1", "10.0.0.1:7000"),
        ("0.0.0.0", "127.0.0.1:7000"),
        ("", "127.0.0.1:7000"),
        ("::", "[::1]:7000"),
        ("fe80::1", "[fe80::1]:7000"),
    ],
)
def test_address_and_names_follow_from_host_and_port(host: str, address: str) -> None:
    config = load_config(None, {}, {"network.host": host})
    assert config.advertised_address() == config.node_id() == address
    config = load_config(None, {}, {"network.host": host, "node.advertise": "h:9"})
    assert config.advertised_address() == config.node_id() == "h:9"
    config = load_config(None, {}, {"network.host": host, "node.advertise": "h:9", "node.id": "n1"})
    assert (config.advertised_address(), config.node_id()) == ("h:9", "n1")


def test_data_is_named_after_the_host_if_the_address_is_detected() -> None:
    """A detected address may change on restart, but the data directory must not."""
    here = socket.gethostname()
    for host in ("auto", "0.0.0.0", ""):
        overrides = {"cluster.bootstrap_nodes": "h:7000", "network.host": host, "network.port": 7100}
        config = load_config(None, {}, overrides)
        assert config.finds_address
        assert config.store_name() == f"{here}:7100"
        assert config.storage_path().name == f"{here}_7100"
        with pytest.raises(ConfigError, match="unknown until the node has looked up"):
            config.node_id()
        rows = {row[0]: row[1:] for row in config.describe()}
        assert rows["dht.node.advertise"] == ("", "default (found through the bootstrap nodes)")
        assert rows["dht.node.id"] == ("", "default (stored in the data directory)")
        for said in ({"node.advertise": "a:1"}, {"network.host": "10.0.0.1"}, {"cluster.bootstrap_nodes": "[::1]:1"}):
            config = load_config(None, {}, {**overrides, **said})
            assert not config.finds_address
            assert config.store_name() == config.node_id()


def test_container_with_a_generated_hostname_keeps_its_directory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "gethostname", lambda: "3f2a1b9c0d4e")
    config = load_config(None, {}, {"cluster.bootstrap_nodes": "h:7000"})
    contained = {"/.dockerenv"}
    monkeypatch.setattr(Path, "exists", lambda path: path.as_posix() in contained)
    assert config.storage_path().name == "container_7000"
    contained.clear()  # A machine outside a container may have such a name.
    assert config.storage_path().name == "3f2a1b9c0d4e_7000"
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "10.96.0.1")
    for name, folder in (("dht-6d4cf56db6-xk2lp", "container_7000"), ("dht-0", "dht-0_7000"), ("host", "host_7000")):
        monkeypatch.setattr(socket, "gethostname", lambda name=name: name)
        assert config.storage_path().name == folder


def test_with_port_0_the_names_follow_from_the_port_that_was_bound() -> None:
    config = load_config(None, {}, {"network.port": 0, "storage.path": "/d/{node_id}"})
    with pytest.raises(ConfigError, match="unknown until the port is bound"):
        config.node_id()
    assert config.advertised_address(41234) == config.node_id(41234) == "127.0.0.1:41234"
    assert config.storage_path(41234) == Path("/d/127.0.0.1_41234").absolute()
    assert not system.HAS_UNIX_SOCKETS or config.unix_socket_path(41234) != config.unix_socket_path(41235)
    assert ("dht.node.id", "", "default") in config.describe()
    named = load_config(None, {}, {"network.port": 0, "node.id": "n1", "node.advertise": "h:1"})
    assert (named.node_id(), named.advertised_address()) == ("n1", "h:1")


def test_storage_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("HOME", "USERPROFILE"):
        monkeypatch.setenv(name, str(tmp_path / "home"))
    assert Config().storage_path() == tmp_path / "dht-data" / "127.0.0.1_7000"
    for node_id, folder in (("[::1]:7", "___1__7"), ("../x", "_._x"), ("..", "_."), (".", "_"), ("a/b", "a_b")):
        path = load_config(None, {}, {"node.id": node_id}).storage_path()
        assert path == tmp_path / "dht-data" / folder
    assert load_config(None, {}, {"storage.path": "~/d"}).storage_path() == tmp_path / "home/d"
    named = load_config(None, {}, {"storage.path": "/d/{node_id}/x"})
    assert named.storage_path() == Path("/d/127.0.0.1_7000/x").absolute()


@pytest.mark.posix
def test_unix_socket_path(tmp_path: Path) -> None:
    assert load_config(None, {}, {"network.unix_socket": ""}).unix_socket_path() is None
    assert load_config(None, {}, {"network.unix_socket": "/a.sock"}).unix_socket_path() == Path("/a.sock")
    long = {"storage.path": str(tmp_path / ("x" * 200))}
    path = load_config(None, {}, long).unix_socket_path()
    assert path is not None
    assert path.parent.name == f"agi-dht-{os.getuid()}"
    assert len(path.name) == len("0123456789abcdef.sock")
    assert load_config(None, {}, long).unix_socket_path() == path != Config().unix_socket_path()


def test_shared_settings_are_fields_of_hello() -> None:
    config = load_config(None, {}, {"cluster.name": "c", "replication.factor": 5, "ring.hash_algorithm": "xxh3"})
    shared = config.shared_settings()
    assert shared == {"cluster": "c", "factor": 5, "virtual_nodes": 150, "hash_algorithm": "xxh3"}
    hello = new_hello("node", "n1", **shared)  # type: ignore[arg-type]
    assert (hello.cluster, hello.factor, hello.virtual_nodes, hello.hash_algorithm) == tuple(shared.values())


def test_this_node_as_a_member_of_the_ring() -> None:
    config = load_config(
        None,
        {},
        {"node.weight": 2, "ring.virtual_nodes": 10, "node.rack": "r1", "network.host": "::1", "node.id": "n1"},
    )
    node = config.as_node()
    assert (node.node_id, node.address, node.port, node.metadata) == ("n1", "::1", 7000, {"rack": "r1"})
    assert Ring([node]).vnode_count == 20


def test_describe_shows_derived_values_and_masks_passwords() -> None:
    url = "rediss://user:s3:cr/et@h:1/0?password=s3cret&db=1"
    rows = {row[0]: row[1:] for row in load_config(None, {"DHT_STORAGE_REDIS_URL": url}, {}).describe()}
    assert list(rows) == list(KNOBS)
    assert rows["dht.node.id"] == ("127.0.0.1:7000", "default (advertise)")
    assert rows["dht.replication.read_consistency"] == ("QUORUM", "default")
    assert rows["dht.storage.redis_url"][0] == "rediss://***@h:1/0?password=***&db=1"


# --- documents


@pytest.mark.real_time
@pytest.mark.parametrize(
    ("what", "path"), [("docs", "docs/reference/configuration.md"), ("example", "configs/dht_config.yaml")], ids=str
)
def test_generated_documents_are_current(what: str, path: str) -> None:
    command = [sys.executable, "-m", "agi.core.dht.config", what]
    made = subprocess.run(command, capture_output=True, text=True, check=True, timeout=HANG_S).stdout
    assert (REPOSITORY / path).read_text(encoding="utf-8") == made


def test_the_example_has_every_setting_with_its_default() -> None:
    path = REPOSITORY / "configs/dht_config.yaml"
    config = load_config(path, {}, {})
    assert config == Config()
    source = "".join(each.read_text("utf-8") for each in (REPOSITORY / "src").rglob("*.py"))
    scaled = set(re.findall(r'bytes_max\("(dht[\w.]+)"\)', source))
    assert scaled
    assert list(config.sources) == [name for name in KNOBS if name not in scaled]
    assert all(f"# {name.rpartition('.')[2]}: " in path.read_text("utf-8") for name in scaled)
    lines = path.read_text(encoding="utf-8").splitlines()
    for key, source in config.sources.items():
        assert lines[int(source.rpartition(":")[2]) - 1].strip().startswith(f"{key.rpartition('.')[2]}:")
    # A plain YAML parser reads the same values, so no value needs more quotes.
    for group, settings in yaml.safe_load("\n".join(lines))["dht"].items():
        for name, value in (settings or {}).items():
            key = f"dht.{group}.{name}"
            assert load_config(None, {}, {key: value}).value(key) == Config().value(key)


def test_reference_explains_the_trade_off_of_every_numeric_setting() -> None:
    for key, row in KNOBS.items():
        assert row.doc.endswith("."), key
        value = Config().value(key)
        is_amount = isinstance(value, int | float) and not isinstance(value, bool | Consistency)
        if is_amount and not key.endswith("port"):
            assert row.more, f"{key}: say what raising and lowering it costs"
            assert row.less, f"{key}: say what raising and lowering it costs"


@pytest.mark.real_time
def test_usage_of_the_generator() -> None:
    command = [sys.executable, "-m", "agi.core.dht.config", "dcos"]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=HANG_S)
    assert (done.returncode, done.stdout) == (2, "")
    assert done.stderr == "usage: python -m agi.core.dht.config docs|example\n"


def test_doctest() -> None:
    result = doctest.testmod(config_module)
    assert result.attempted > 0
    assert result.failed == 0
