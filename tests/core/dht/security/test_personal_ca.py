"""The personal CA: its renewal, its copies, and clients on systems that cannot name a connection's user."""

from __future__ import annotations

import os
import shlex
import time
from pathlib import Path
from unittest import mock

import pytest
from waiting import HANG_S

from agi.core.dht import DHTClient, cli, system
from agi.core.dht.agi_hpc.embedded import DHTServer, DHTServerConfig
from agi.core.dht.config import Config
from agi.core.dht.node.lifecycle.tls_setup import certificate_of
from agi.core.dht.protocol.access import ADMIN, USER, Principal
from agi.core.dht.security import personal
from agi.core.dht.security.authority import Authority, drop_old, issue_to_file, issue_unsaved, open_authority, rotate
from agi.core.dht.security.identity import identity_of
from agi.core.dht.security.node_certificate import personal_node_identity
from agi.core.dht.security.personal_copy import Installer
from agi.core.dht.security.personal_identity import personal_identity
from agi.core.dht.security.revoked import read_marks, was_issued, write_marks

DAY_S = 86400
ANN = Principal(personal.CLUSTER, USER, "ann", ("reader",))


@pytest.fixture(autouse=True)
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv(personal.HOME_VARIABLE, str(tmp_path / "home"))
    monkeypatch.setattr("agi.core.dht.cli.commands.certs.COPY_SETTLES_S", 0)
    return personal.directory()


@pytest.mark.parametrize("renewer", [personal_identity, lambda: personal_node_identity("n0", [], plain=False)])
@pytest.mark.parametrize(("days", "expected"), [(-1, 365), (30, 365), (200, 200)])
def test_the_admin_identity_is_renewed_before_it_expires(directory, renewer, days, expected):
    authority, _ = open_authority(directory, personal.CLUSTER)
    path = issue_to_file(authority, directory, Principal(personal.CLUSTER, USER, ADMIN, (ADMIN,)), (), days)
    renewer()
    assert round((identity_of(path).principal.until - time.time()) / DAY_S) == expected


@pytest.mark.posix
@pytest.mark.parametrize(
    "create",
    [
        lambda: personal_node_identity("n0", [], plain=False),
        lambda: cli.main(["certs", "user", "ann", "--role", "reader"]),
    ],
)
def test_no_umask_lets_other_users_replace_the_ca(directory, create):
    umask = os.umask(0o002)
    try:
        create()
    finally:
        os.umask(umask)
    assert [path.stat().st_mode & 0o777 for path in (directory.parent, directory)] == [0o700, 0o700]


@pytest.mark.posix
@pytest.mark.parametrize(
    ("mode", "key_mode", "expected"),
    [(0o2770, 0o660, 0o700), (0o775, 0o600, 0o700), (0o757, 0o600, 0o700), (0o755, 0o600, 0o755)],
)
def test_a_node_closes_a_ca_that_others_may_change(directory, mode, key_mode, expected):
    """The first case is a volume after Kubernetes has applied its fsGroup."""
    open_authority(directory, personal.CLUSTER)
    directory.chmod(mode)
    (directory / "ca.key").chmod(key_mode)
    assert certificate_of(Config(), "n0", "192.0.2.1").directory == directory
    assert directory.stat().st_mode & 0o777 == expected


@pytest.mark.posix
@pytest.mark.parametrize("has_home", [True, False], ids=["a service's home", "sudo -E"])
@pytest.mark.parametrize("words", ["user ann --role reader", "rotate"])
def test_root_gives_a_new_ca_to_the_owner_of_the_home(directory, words, has_home, tmp_path):
    if os.geteuid():
        pytest.skip("needs root")
    if has_home:
        directory.parent.mkdir()
    os.chown(directory.parent if has_home else tmp_path, 61000, -1)
    assert cli.main(["certs", *words.split()]) == 0
    for path in (directory.parent, directory, *(directory / name for name in ("ca.key", "ca.crt", "admin.pem"))):
        assert path.stat().st_uid == 61000


@pytest.mark.posix
def test_root_needs_no_ca_to_show_a_file(directory, tmp_path):
    if os.geteuid():
        pytest.skip("needs root")
    directory.parent.mkdir()
    os.chown(directory.parent, 61000, -1)
    open_authority(tmp_path / "other", personal.CLUSTER)
    assert cli.main(["certs", "show", str(tmp_path / "other" / "ca.crt")]) == 0


def test_a_client_creates_no_ca():
    assert personal_identity() is None
    assert not personal.home().exists()


def test_a_printed_identity_is_usable_and_says_what_it_opens(directory, capsysbinary, tmp_path):
    assert cli.main(["certs", "user", "ann", "--role", "reader", "--print"]) == 0
    printed = capsysbinary.readouterr()
    path = tmp_path / "ann.pem"
    path.touch(0o600)
    path.write_bytes(printed.out)
    assert identity_of(path).principal.roles == ("reader",)
    assert b"opens all of your clusters" in printed.err
    assert not (directory / "ann.pem").exists()


def copy_to(*arguments: object) -> int:
    """Each host is a directory, which a shell takes for its home."""
    remote_shell = shlex.join(["sh", "-c", f'{personal.HOME_VARIABLE}=$0 exec "$@"'])
    return cli.main(["certs", "copy", *map(str, arguments), "--rsh", remote_shell])


def create_personal_ca(directory: Path) -> Authority:
    with mock.patch.dict(os.environ, {personal.HOME_VARIABLE: str(directory.parent)}):
        return open_authority(directory, personal.CLUSTER)[0]


def keep_only(there: Path, *names: str) -> None:
    for path in there.iterdir():
        if path.name not in names:
            path.unlink()


def copy_another_ca(there: Path) -> None:
    other = there.parent.with_name("other") / "certs"
    create_personal_ca(other)
    Installer(other, str(there.parent), replaces=False).install(["env"], "HOST=there")


def copy_to_a_cluster(there: Path) -> None:
    with mock.patch.dict(os.environ, {personal.HOME_VARIABLE: str(there.parent)}):
        assert copy_to(there.parent.with_name("node")) == 0


@pytest.mark.posix
def test_a_copy_keeps_the_hosts_earlier_key_and_later_revocations(directory, tmp_path):
    there = tmp_path / "there/certs"
    for each, marks in ((directory, {"ann": 5, "bob": 5}), (there, {"ann": 3, "bob": 7})):
        create_personal_ca(each)
        write_marks(each, marks)
    earlier = (there / "ca.key").read_bytes()
    for _ in range(2):
        assert copy_to(there.parent) == 0
        for name in ("ca.key", "ca.crt", "admin.pem"):
            assert (there / name).read_bytes() == (directory / name).read_bytes()
        assert [path.read_bytes() for path in there.glob("ca.key.*")] == [earlier]
        assert read_marks(there) == {"ann": 5, "bob": 7}
    assert not any(path.stat().st_mode & 0o077 for path in (*there.glob("ca.key*"), there / "admin.pem"))


@pytest.mark.posix
@pytest.mark.parametrize(
    "use",
    [
        lambda authority, there: issue_to_file(authority, there, ANN, (), 1),
        lambda authority, there: issue_unsaved(authority, there, ANN, 1),
        lambda authority, there: personal.mark_in_use(there),
        lambda authority, there: keep_only(there, "ca.key", "ca.crt", "admin.pem"),
        lambda authority, there: copy_another_ca(there),
        lambda authority, there: copy_to_a_cluster(there),
    ],
    ids=["an identity", "a printed identity", "a cluster", "as 0.17.0 leaves it", "a copy", "a copy's source"],
)
def test_a_ca_in_use_is_replaced_only_by_a_rotation_or_on_request(directory, use, tmp_path, capsys):
    def files() -> dict[str, bytes]:
        return {name: (there / name).read_bytes() for name in ("ca.key", "ca.crt", "admin.pem")}

    there = tmp_path / "there/certs"
    use(create_personal_ca(there), there)
    before = files()
    assert copy_to(there.parent) != 0
    assert "--replace" in capsys.readouterr().err
    assert files() == before

    assert copy_to(there.parent, "--replace") == 0
    assert f"{there.parent}:{there}" in capsys.readouterr().out
    for step in (rotate, rotate, lambda directory, _: drop_old(directory)):
        step(directory, personal.CLUSTER)
        assert copy_to(there.parent) == 0
        assert files() == {name: (directory / name).read_bytes() for name in files()}

    rotate(there, personal.CLUSTER)
    assert copy_to(there.parent) != 0, "this would undo the host's own rotation"


@pytest.mark.posix
@pytest.mark.parametrize(
    "remote_shell", ["true", "sh -c 'sh </dev/null'", "sh -c 'sed s/^MII/XMII/ | AGI_DHT_HOME=$0 sh'"]
)
def test_a_copy_that_does_not_arrive_fails(remote_shell, tmp_path, capsys):
    assert cli.main(["certs", "copy", str(tmp_path / "there"), "--rsh", remote_shell]) != 0
    assert "did not arrive" in capsys.readouterr().err


@pytest.mark.posix
def test_a_host_that_fails_does_not_keep_the_ca_from_the_others(tmp_path, capsys):
    (tmp_path / "broken").touch()
    assert copy_to(tmp_path / "broken", tmp_path / "sound") != 0
    assert f"not copied to {tmp_path / 'broken'}" in capsys.readouterr().err
    assert (tmp_path / "sound/certs/ca.key").exists()
    assert not (personal.directory() / personal.UNUSED).exists()


@pytest.mark.real_time
async def test_a_client_needs_no_step_where_the_system_names_no_user(monkeypatch):
    for name in ("client_user_id", "server_user_id"):
        monkeypatch.setattr(system, name, lambda sock: None)
    settings = {"storage.backend": "memory", "network.unix_socket": ""}
    server = DHTServer(DHTServerConfig("n0", "127.0.0.1", 0, settings=settings))
    await server.start()
    try:
        async with await DHTClient.open(server.address, timeout=HANG_S) as client:
            await client.put("k", b"v")
            assert client._core.live().connections.identity.is_personal
    finally:
        await server.stop()


def test_a_printed_identity_counts_as_issued(directory):
    issue_unsaved(open_authority(directory, personal.CLUSTER)[0], directory, ANN, 1)
    assert was_issued(directory / "ann.pem")
    assert not was_issued(directory / "anne.pem")
