"""A batch job's certificate directory, and how clients find it."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from agi.core.dht.errors import ConfigError
from agi.core.dht.security import job_certificates
from agi.core.dht.security.job_certificates import ADDRESSES, JobDirectory, environment, identity_for, new_path

pytestmark = pytest.mark.posix  # Only `agi-dht launch` creates these directories.

NODES = ["10.0.0.1:5000", "127.0.0.1:5001"]


@pytest.fixture(autouse=True)
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.setattr(job_certificates, "ROOT", tmp_path / "n1")
    job_certificates.ROOT.mkdir()
    return job_certificates.ROOT


def begun() -> JobDirectory:
    folder = JobDirectory(new_path())
    folder.write({ADDRESSES: "\n".join(NODES)})
    return folder


def test_the_last_process_of_a_host_removes_the_directory(root: Path) -> None:
    first = begun()
    second = JobDirectory(first.path)
    second.write(first.read())
    assert first.path.stat().st_mode & 0o777 == 0o700
    assert {file.stat().st_mode & 0o777 for file in first.path.iterdir()} == {0o600}
    first.close()
    assert second.read() == {ADDRESSES: "\n".join(NODES)}
    second.close()
    assert list(root.iterdir()) == []


def test_next_job_removes_the_directory_of_a_killed_one() -> None:
    killed = new_path()
    young = new_path()
    alive = begun()
    for folder in (killed, young):
        folder.mkdir()
        (folder / "ca.key").touch()
    for folder in (killed, alive.path):
        os.utime(folder, (0, 0))
    now = begun()
    assert {*now.path.parent.iterdir()} == {young, alive.path, now.path}
    now.close()
    alive.close()


def test_a_client_finds_the_identity_by_the_address_of_a_node_while_the_job_lives() -> None:
    folder = begun()
    assert identity_for(NODES[1:], {}) == str(folder.path / "admin.pem")
    assert identity_for(["10.0.0.1:5001"], {}) == ""
    kept = folder.read()
    folder.close()
    folder.path.mkdir(parents=True)  # as left by a power loss
    (folder.path / ADDRESSES).write_text(kept[ADDRESSES])
    assert identity_for(NODES, {}) == ""


def test_hosts_without_a_node_find_the_identity_in_the_home_directory(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = begun()
    folder.write({"admin.pem": "key", "ca.crt": "authority"})
    folder.share()
    monkeypatch.setattr(job_certificates, "ROOT", root.with_name("n2"))
    inherited = environment(folder.path, {})
    for variables in ({}, inherited):
        found = Path(identity_for(NODES, variables))
        assert found.read_text() == "key"
        assert found.stat().st_mode & 0o777 == 0o600
    copy = Path(identity_for(NODES, {})).parent
    assert (copy / "ca.crt").read_text() == "authority"
    for variables in ({}, environment(copy, {})):
        assert identity_for(["10.0.0.1:7000"], variables) == ""
    monkeypatch.setattr(job_certificates, "ROOT", root)
    folder.close()
    assert not found.parent.parent.exists()


def test_the_copy_in_the_home_directory_lasts_as_long_as_the_directory_of_the_launchers_host(root: Path) -> None:
    launcher = begun()
    launcher.write({"admin.pem": "key", "ca.crt": "authority"})
    launcher.share()
    copy = job_certificates.shared_home() / launcher.path.name
    beside = JobDirectory(launcher.path)
    elsewhere = JobDirectory(root / "n2" / launcher.path.name)
    elsewhere.write(launcher.read())
    elsewhere.close()
    os.close(launcher._open)  # The launcher is killed.
    assert copy.exists()
    beside.close()
    assert not copy.exists()


def test_a_home_directory_that_the_umask_left_open_is_made_private(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    planted = job_certificates.shared_home() / "job-planted"
    planted.mkdir(parents=True)
    (planted / ADDRESSES).write_text("10.0.0.9:5000")
    for each in (planted, planted.parent):
        each.chmod(0o775)
    folder = begun()
    folder.write({"admin.pem": "key", "ca.crt": "authority"})
    folder.share()
    monkeypatch.setattr(job_certificates, "ROOT", root.with_name("n2"))
    assert Path(identity_for(NODES, {})).read_text() == "key"
    assert identity_for(["10.0.0.9:5000"], {}) == ""
    folder.close()


def test_cached_identity_of_an_earlier_node_at_the_same_address_is_removed() -> None:
    folder = begun()
    folder.write({"admin.pem": "key"})
    folder.share()
    copy = next((Path.home() / ".cache/agi-dht").iterdir())
    job_certificates.forget(["10.0.0.9:5000"])
    assert copy.exists()
    job_certificates.forget(NODES[1:])
    assert not copy.exists()
    folder.close()


@pytest.mark.parametrize("before", [{}, {"AGI_DHT_IDENTITY": "ann.pem"}])
def test_job_identity_is_used_only_for_its_own_nodes(before: dict[str, str]) -> None:
    folder = begun()
    inside = before | environment(folder.path, before)
    for addresses in (NODES, ["localhost:5001"]):
        assert identity_for(addresses, inside) == str(folder.path / "admin.pem")
    elsewhere = ["10.0.0.1:7000", "127.0.0.2:5001", "localhost:5000"]
    assert identity_for(elsewhere, inside) == before.get("AGI_DHT_IDENTITY", "")
    another = begun()  # a launch within the launch
    assert identity_for(elsewhere, inside | environment(another.path, inside)) == before.get("AGI_DHT_IDENTITY", "")
    another.close()
    folder.close()
    assert identity_for(elsewhere, inside) == before.get("AGI_DHT_IDENTITY", ""), "a later job inherits the variables"


def test_a_directory_that_others_can_change_is_refused(root: Path) -> None:
    path = new_path()
    path.parent.mkdir()
    path.parent.chmod(0o777)
    with pytest.raises(ConfigError, match=r"others can change it\. Choose another with --certs, .* or .* with --open"):
        JobDirectory(path)
    assert identity_for(NODES, {}) == ""
