"""The certs and access commands: identities, roles, and authenticating with --identity."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from agi.core.dht.errors import Unavailable
from agi.core.dht.node.auth.audit import Auditor
from agi.core.dht.observability.audit import AuditLog
from agi.core.dht.observability.audit_heads import SignedHead, sign
from agi.core.dht.runtime.clock import SystemClock
from agi.core.dht.security.dns_and_env_names import IDENTITY_VARIABLE
from agi.core.dht.security.node_certificate import node_identity
from agi.core.dht.security.passwords import user_of
from agi.core.dht.security.revoked import latest_issue_time, remember


@pytest.fixture(autouse=True)
def nobody(monkeypatch: pytest.MonkeyPatch) -> None:
    """Clears any identity that --identity exported during the test."""
    monkeypatch.setenv(IDENTITY_VARIABLE, "")


def test_certs_makes_and_shows_identities(run_cli: Any, tmp_path: Path) -> None:
    certs = ("--certs", str(tmp_path / "c"))
    made = run_cli("certs", "user", "ann", "--role", "reader", "--role", "agent", "--days", "2", *certs, "--json").json
    assert run_cli("certs", "user", "bob", "--role", "reader", "--certs", str(tmp_path / "x")).err.startswith(
        f"{tmp_path / 'x'} was empty, so a new CA was created."
    )
    assert made["file"] == str(tmp_path / "c/ann.pem")
    assert made["roles"] == ["reader", "agent"]
    assert not made["ended"]
    node = run_cli("certs", "node", "n3", "--host", "10.0.0.3", *certs)
    assert node.text.startswith(f"{tmp_path / 'c/n3.pem'}: node n3,")
    assert not node.err
    shown = run_cli("certs", "show", *certs, "--json").json
    assert [(each["kind"], each["name"]) for each in shown if each["kind"] != "authority"] == [
        ("user", "admin"),
        ("user", "ann"),
        ("node", "n3"),
    ]
    assert len(run_cli("certs", "show", *certs).text.splitlines()) == 4


def test_a_log_that_a_dropped_ca_signed_is_intact_but_not_signed(run_cli: Any, tmp_path: Path) -> None:
    certs = ("--certs", str(tmp_path / "c"))
    log = AuditLog(tmp_path / "audit", 1 << 30)
    auditor = Auditor(log, "access", SystemClock())
    node = node_identity(tmp_path / "c", "dht", "n0", [], plain=False)
    auditor.start("n0")
    auditor.keep_head(sign(SignedHead("n0", log.name, *log.head), node.parts), "n0")
    auditor.stop()
    verify = "audit", "verify", str(tmp_path / "audit"), *certs, "--json"
    assert run_cli(*verify).json[0]["signed"]
    for step in [(), (), ("--drop-old",)] * 2:
        assert run_cli("certs", "rotate", *certs, *step).code == 0
    [found] = run_cli(*verify).json
    assert (found["problems"], found["signed"]) == ([], 0)
    (tmp_path / "c/ca.retired").unlink()
    assert run_cli(*verify).code == 20


def test_certs_prints_the_next_step_of_a_ca_rotation(run_cli: Any, tmp_path: Path) -> None:
    certs = ("--certs", str(tmp_path / "c"))
    assert run_cli("certs", "node", "n3", *certs).code == 0
    first = run_cli("certs", "rotate", *certs).text
    assert "Copy ca.crt" in first
    assert "Then reissue all user identities and passwords, and run this again." in first
    assert run_cli("certs", "rotate", "--drop-old", *certs).code == 11
    assert "Then run this again with --drop-old" in run_cli("certs", "rotate", *certs).text
    assert "still trusts an earlier CA" in run_cli("certs", "rotate", *certs).err
    early = run_cli("certs", "rotate", "--drop-old", *certs)
    assert early.code == 0
    assert "an old CA issued n3.pem in" in early.err
    assert "except by nodes" in early.text
    assert "an old CA issued n3.pem in" in run_cli("certs", "rotate", "--drop-old", *certs).err
    assert run_cli("certs", "node", "n3", *certs).code == 0
    last = run_cli("certs", "rotate", "--drop-old", *certs).text
    assert "only the new CA is trusted." in last
    assert "Then reissue all user identities once more" in last
    assert len(run_cli("certs", "show", *certs, "--json").json) == 3


def test_a_password_follows_the_last_revocation_and_precedes_the_next(run_cli: Any, tmp_path: Path) -> None:
    def since() -> int:
        made = run_cli("certs", "password", "ann", "--role", "reader", "--certs", str(tmp_path)).text.strip()
        who = user_of(made, (tmp_path / "ca.crt").read_bytes())
        assert who is not None
        return who.since

    identity = tmp_path / "ann.pem"
    mark = since() + 300
    assert latest_issue_time(identity) >= mark - 301
    assert not identity.with_suffix(".revoked").exists()
    remember(identity, mark)
    assert mark < since() <= latest_issue_time(identity)
    assert run_cli("certs", "user", "ann", "--role", "reader", "--certs", str(tmp_path)).code == 0
    assert mark < since() <= latest_issue_time(identity)


@pytest.mark.parametrize(
    ("arguments", "why"),
    [
        (("user", "a:b", "--role", "reader"), "user name must be"),
        (("user", "ann", "--role", "a b"), "role name must be"),
        (("node", "a b"), "node id must be"),
        (("show",), "does not exist"),
    ],
)
def test_invalid_names_are_refused(run_cli: Any, tmp_path: Path, arguments: tuple[str, ...], why: str) -> None:
    done = run_cli("certs", *arguments, "--certs", str(tmp_path / "none"))
    assert done.code in (10, 11)
    assert why in done.err
    assert not (tmp_path / "none").exists()


def test_unusable_certificate_files_give_a_clear_error(run_cli: Any, tmp_path: Path) -> None:
    certs = ("--certs", str(tmp_path / "c"))
    assert run_cli("certs", "node", "n3", "--host", "b\u00fccher.example", "--days", "1e12", *certs).code == 0
    refused = run_cli("certs", "node", "n3", "--host", "\u00fc" * 70, *certs)
    assert refused.code == 10
    assert "is not a valid host name or IP address" in refused.err
    (tmp_path / "file").touch()
    for command in (("user", "ann", "--role", "reader"), ("rotate",), ("show",)):
        done = run_cli("certs", *command, "--certs", str(tmp_path / "file"))
        assert done.code == 11
        assert str(tmp_path / "file") in done.err
    (tmp_path / "c/ca.crt").write_text("nonsense")
    done = run_cli("certs", "user", "ann", "--role", "reader", *certs)
    assert done.code == 11
    assert "ca.crt holds no certificate" in done.err


def test_roles_shown_without_a_quorum_are_marked_as_stale(run_cli: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    answers = [Unavailable("too few replicas"), [1, {"agent": [["skill:"], [], []]}]]
    monkeypatch.setattr("agi.core.dht.cli.node_queries.ask_any", mock.Mock(side_effect=answers))
    shown = run_cli("access", "show", "--connect", "127.0.0.1:1")
    assert shown.code == 0
    assert "skill:" in shown.text
    assert "may be stale: too few replicas" in shown.err


def test_commands_authenticate_with_an_identity_and_admins_define_roles(
    run_cli: Any, helpers: Any, tmp_path: Path
) -> None:
    certs = tmp_path / "certs"
    (tmp_path / "node").mkdir()
    settings = {0: {"security.certs": str(certs), "replication.factor": "1"}}
    with helpers.local_cluster(1, tmp_path / "node", start=1, per_node=settings) as started:
        connect = ("--connect", started.connect)
        refused = run_cli("get", "k", *connect)
        assert refused.code == 17
        assert "speaks TLS only: provide an identity with --identity" in refused.err
        admin = ("--identity", str(certs / "admin.pem"))
        helpers.until(lambda: run_cli(*admin, "put", "skill:a", "1", *connect).code == 0)
        roles = run_cli("access", "show", *connect, *admin).text
        assert roles == "no custom roles; the built-in roles are admin, writer and reader\n"
        run_cli("access", "set", "agent", "--read", "skill:", "--write", "agent:{user}:", *connect, *admin)
        run_cli("certs", "user", "ann", "--role", "agent", "--certs", str(certs))
        ann = ("--identity", str(certs / "ann.pem"))
        assert run_cli("get", "skill:a", *connect, *ann).out == b"1"
        assert run_cli("put", "agent:ann:x", "1", *connect, *ann).code == 0
        assert run_cli("put", "skill:a", "2", *connect, *ann).code == 32
        assert run_cli("access", "show", *connect, *ann).code == 32
        assert "has no identity for 'Anne'" in run_cli("access", "revoke", "Anne", *connect, *admin).err
        revoked = run_cli("access", "revoke", "ann", *connect, *admin, "--json")
        table = revoked.json
        assert revoked.err == ""
        assert table["roles"] == {"agent": {"read": ["skill:"], "write": ["agent:{user}:"], "lock": []}}
        assert run_cli("get", "skill:a", *connect, *ann).code == 17
        assert "ann is revoked" in run_cli("access", "show", *connect, *admin).text
        run_cli("certs", "user", "ann", "--role", "agent", "--certs", str(certs))
        assert run_cli("get", "skill:a", *connect, *ann).out == b"1", "at once, and whatever the clocks say"
        assert run_cli("access", "remove", "agent", *connect, *admin, "--json").json["roles"] == {}
        run_cli("access", "set", "everything", "--read", "", "--write", "", "--lock", "", *connect, *admin)
        run_cli("access", "set", "nothing", *connect, *admin)
        rows = [line.split() for line in run_cli("access", "show", *connect, *admin).text.splitlines()]
        assert rows[1:3] == [["everything", "(all)", "(all)", "(all)"], ["nothing", "-", "-", "-"]]
        status = run_cli("status", *connect, *admin, "--json").json
        assert status["nodes"][0]["security"]["tls"] == "required"


@pytest.mark.parametrize("has_admin", [True, False])
def test_identities_are_for_the_cluster_of_their_directory(run_cli: Any, tmp_path: Path, has_admin: bool) -> None:
    """A launch names its cluster itself, so its operator has no name to pass."""
    certs = ("--certs", str(tmp_path), "--json")
    assert run_cli("certs", "node", "n0", "--cluster", "files-1", *certs).code == 0
    if not has_admin:
        (tmp_path / "admin.pem").unlink()
    for command in ("user ann --role writer", "node n1", "user admin --role admin"):
        done = run_cli("certs", *command.split(), *certs)
        assert done.json["cluster"] == "files-1"
        assert not done.err
    password = run_cli("certs", "password", "bob", "--role", "reader", *certs).json["password"]
    bob = user_of(password, (tmp_path / "ca.crt").read_bytes())
    assert bob
    assert bob.cluster == "files-1"
    assert run_cli("certs", "node", "n2", "--cluster", "dht", *certs).json["cluster"] == "dht"


def test_access_skips_a_node_that_is_not_ready(run_cli: Any, cluster: Any, helpers: Any, tmp_path: Path) -> None:
    def revoke(*addresses: str) -> Any:
        return run_cli("access", "revoke", "ann", "--connect", ",".join(addresses))

    with helpers.local_cluster(3, tmp_path, start=1) as forming:
        waiting, down, _ = forming.cluster.addresses
        helpers.until(lambda: revoke(waiting).code == 13)
        assert revoke(waiting, down).code == 13
        done = revoke(waiting, cluster.connect)
        alone = revoke(cluster.connect)
        assert (done.code, done.err) == (alone.code, alone.err)
        digits = b"0123456789"  # Those of the time, which may differ between the calls.
        assert done.out.translate(None, digits) == alone.out.translate(None, digits)


def test_both_cas_are_shown_during_a_rotation(run_cli: Any, tmp_path: Path) -> None:
    certs = ("--certs", str(tmp_path / "certs"))
    for step, count in (((), 2), ((), 2), (("--drop-old",), 1)):
        assert run_cli("certs", "rotate", *step, *certs).code == 0
        shown = run_cli("certs", "show", *certs, "--json").json
        assert len({each["name"] for each in shown if each["kind"] == "authority"}) == count
