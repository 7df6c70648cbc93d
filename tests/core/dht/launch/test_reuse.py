"""A launch recognizes a running or stored cluster by what it is, not by how its path is spelled."""

from __future__ import annotations

import os
import shutil
import socket
from pathlib import Path
from unittest import mock

import pytest

from agi.core.dht.errors import ConfigError, IdentityRefused, NotReady
from agi.core.dht.launch import discovery, stored
from agi.core.dht.launch.discovery import LaunchClaim, Notice
from agi.core.dht.launch.messages import MemberPlace
from agi.core.dht.ring.topology import Member, Topology
from agi.core.dht.security.authority import open_authority
from agi.core.dht.security.job_certificates import identity_for, shared_home

pytestmark = pytest.mark.linux


@pytest.fixture
def answering(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """Starts the cluster `lab` on the directory `data`, and returns the topology that its address replies with."""
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    topology = {"cluster": "first"}
    monkeypatch.setattr(discovery, "SyncDHTClient", mock.Mock(**{"return_value.topology.return_value": topology}))
    Path("data").mkdir()
    notice = Notice("n1:1", "", "in job 1", "first", str(tmp_path / "data"), {"--port": "1", "--open": "yes"}, True)
    LaunchClaim("lab", "data", 1).publish(notice)
    return topology


def reuse(data: str, options: dict[str, str]) -> list[str]:
    with LaunchClaim("lab", data, 1) as claim:
        return claim.check_reuse(options)


def test_a_cluster_is_reused_only_for_its_own_directory(answering: dict[str, str]) -> None:
    Path("link").symlink_to("data")
    shutil.copytree("data", "copy")
    for same in ("", "data", "link", "copy/../data/"):
        reuse(same, {})
    for other in ("copy", "new"):
        with pytest.raises(ConfigError, match=rf"--path {other} cannot be honoured.* in job 1.* with --path .*/data\."):
            reuse(other, {})
    with LaunchClaim(None, "copy", 1) as claim:
        assert claim.found is None
    Path("data").rename("moved")
    reuse("moved", {})
    reuse(str(Path("data").absolute()), {})  # As a host sees it that does not share the directory.
    with pytest.raises(ConfigError, match="moved is in use in job 1"):
        LaunchClaim(None, "moved", 1)


def test_a_cluster_is_reused_unless_it_would_protect_the_data_less(answering: dict[str, str]) -> None:
    assert reuse("", {"--port": "1"}) == []
    assert reuse("", {"--port": "2", "--open": "yes", "--logs": "logs"}) == ["--port", "--logs"]
    with pytest.raises(ConfigError, match=r"^--certs, --set storage.key_file cannot be honoured"):
        reuse("", {"--port": "2", "--certs": "certs", "--set storage.key_file": "node.key"})


def test_another_cluster_at_the_same_address_is_not_reused(answering: dict[str, str]) -> None:
    answering["cluster"] = "second"
    with LaunchClaim("lab", "data", 1) as claim:
        assert claim.found is None


def test_a_refusal_shows_that_a_cluster_is_gone_only_if_the_client_had_what_it_required(
    answering: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "environ", {**os.environ, "AGI_DHT_IDENTITY": "ann.pem"})
    monkeypatch.setattr(discovery, "_is_listening", lambda _: True)
    refusing = mock.Mock(**{"return_value.connect.side_effect": IdentityRefused("TLS only")})
    monkeypatch.setattr(discovery, "SyncDHTClient", refusing)
    open_authority(Path("certs"), "first")
    for name, identity in (("missing", ""), ("unusable", "certs/ca.crt")):
        LaunchClaim(name, "", 1).publish(Notice("n1:1", identity, "in job 1"))
        with pytest.raises(NotReady, match="cannot be used: TLS only"):
            LaunchClaim(name, "", 60)
    for name, identity in (("valid", "certs/admin.pem"), ("open", "")):
        LaunchClaim(name, "", 1).publish(Notice("n1:1", identity, "in job 1", is_open=not identity))
        with LaunchClaim(name, "", 1) as claim:
            assert claim.found is None
    assert (identity_for(["n1:1"], os.environ), identity_for(["n1:2"], os.environ)) == ("", "ann.pem")


def test_a_directory_is_reserved_while_its_cluster_forms(tmp_path: Path) -> None:
    data = str(tmp_path / "new/data")
    with LaunchClaim(None, data, 1), pytest.raises(ConfigError, match=r"another launch on .*data has not formed"):
        LaunchClaim(None, data, 0.05)
    with LaunchClaim(None, data, 0.05) as claim:
        assert claim.found is None


def test_a_name_leaves_the_home_directory_private(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    with LaunchClaim("lab", "", 1):
        assert shared_home().stat().st_mode & 0o777 == 0o700


@pytest.mark.real_time
@pytest.mark.parametrize(("name", "data"), [("lab", ""), (None, ".")])
def test_a_cluster_is_gone_only_once_nothing_listens(
    name: str | None, data: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(discovery, "PROBE_TIMEOUT_S", 0.1)
    with socket.create_server(("127.0.0.1", 0)) as stalled:
        LaunchClaim(name, data, 1).publish(Notice(f"127.0.0.1:{stalled.getsockname()[1]}", "", "in job 1"))
        with pytest.raises(NotReady, match=r"started in job 1 cannot be used.* delete .*\.json"):
            LaunchClaim(name, data, 0.15)
    with LaunchClaim(name, data, 1) as claim:
        assert claim.found is None


@pytest.mark.parametrize(
    ("first", "now", "warns"),
    [
        ("abcdef", "xxyyzz", True),
        ("aaaaaa", "xxyyzz", True),
        ("aabbcc", "xxxyyy", True),
        ("aabbcc", "xxyyzz", False),
        ("aaabbb", "xxxyyy", False),
        ("aabbcc", "uvwxyz", False),
        ("aabbcc", "xxxxxx", True),
        ("aaaaaa", "xxxxxx", False),
    ],
)
def test_hosts_that_may_get_two_replicas_of_a_key_are_reported(first: str, now: str, warns: bool) -> None:
    """Each letter is the host of one node."""
    nodes = [Member(f"dht-{rank}", f"disk {rank}", f"n{rank}:1", rack=host) for rank, host in enumerate(first)]
    found = mock.Mock(return_value=("lab", Topology.first("lab", 3, 8, "xxh3", nodes)))
    with mock.patch.multiple(stored, launched_nodes=lambda _: [Path("dht-0")], stored_cluster=found):
        warning = stored.StoredCluster("data").check_hosts([MemberPlace(*each, "") for each in enumerate(now)])
    assert ("several replicas of a key" in warning) == warns


@pytest.mark.parametrize(("name", "data"), [("lab", ""), (None, "data")])
def test_a_notice_is_found_although_nfs_remembers_its_absence(answering, monkeypatch, name, data) -> None:
    """A host of NFS asks the server again only once it has opened the directory. lab/site has the real one."""
    opened = set()
    scandir = os.scandir
    read_bytes = Path.read_bytes

    def read_through_cache(path: Path) -> bytes:
        if path.suffix == ".json" and path.resolve().parent not in opened:
            raise FileNotFoundError(path)
        return read_bytes(path)

    monkeypatch.setattr(os, "scandir", lambda path: opened.add(Path(path).resolve()) or scandir(path))
    monkeypatch.setattr(Path, "read_bytes", read_through_cache)
    try:
        with LaunchClaim(name, data, 1) as claim:
            assert claim.found is not None
    except ConfigError as error:
        assert "data is in use in job 1" in str(error)
