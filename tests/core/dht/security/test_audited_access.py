"""With certificates the audit log names users, and nodes sign it."""

from __future__ import annotations

import asyncio
import random
from pathlib import Path
from unittest import mock

import msgspec
import pytest
from certificates import Certificates
from cluster import Cluster
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from node.audit_witnesses_support import audited, made_again, tell
from security.audited_access_support import lines_of
from structlog.testing import capture_logs
from waiting import until

from agi.core.dht.errors import AccessDenied, StorageFull
from agi.core.dht.node.auth.audit import Auditor
from agi.core.dht.observability.audit import AuditLog
from agi.core.dht.observability.audit_check import check
from agi.core.dht.observability.audit_heads import SignedHead, pack_head, sign, signature_error, unpack_head
from agi.core.dht.protocol.access import NODE
from agi.core.dht.protocol.roles import Role, RoleCommand, pack
from agi.core.dht.protocol.wire.messages import Get
from agi.core.dht.runtime.clock import SystemClock
from agi.core.dht.transport.refusals import REASONS_MAX


@pytest.mark.real_time
async def test_audit_log_records_users_and_their_denied_requests(tmp_path: Path) -> None:
    certificates = Certificates(tmp_path / "certs")
    certificates.make("ann", "reader")
    certificates.make("bob", "writer")
    async with Cluster(1, factor=1, certificates=certificates, auditor=audited(tmp_path)) as cluster:
        ann = await cluster.client(host="ann")
        bob = await cluster.client(host="bob")
        await bob.put("plan", b"v")
        with pytest.raises(AccessDenied):
            await ann.put("secret plan", b"v")
    told = lines_of(tmp_path / "n0" / "audit-000001.log")
    assert {line["who"].partition("/")[0] for line in told if line["what"] == "login"} == {"ann", "bob"}
    puts = [(line["who"].partition("/")[0], line["keys"], line.get("error")) for line in told if line["what"] == "put"]
    assert ("bob", ["plan"], None) in puts
    assert ("ann", ["secret plan"], "AccessDenied") in puts
    assert not [put for put in puts if put[0] == "ann" and put[2] is None]


@pytest.mark.real_time
async def test_role_changes_are_logged_at_the_default_level(tmp_path: Path) -> None:
    def auditor(i: int) -> Auditor:
        return Auditor(AuditLog(tmp_path / "n0", 1 << 30), "access", SystemClock())

    async with Cluster(1, factor=1, certificates=Certificates(tmp_path / "certs"), auditor=auditor) as cluster:
        admin = await cluster.client()
        for command in (("set", "agent", Role(("a:",))), ("show",), ("remove", "agent"), ("revoke", "ann")):
            await admin._core.live().query("n0", "access", pack(RoleCommand(*command)))
    assert [line["keys"] for line in lines_of(tmp_path / "n0/audit-000001.log") if line["what"] == "access"] == [
        ['set agent {"read":["a:"],"write":[],"lock":[]}'],
        ["remove agent"],
        ["revoke ann"],
    ]


@pytest.mark.real_time
async def test_a_signature_reveals_a_rewritten_log(tmp_path: Path) -> None:
    """This works even with only the one log."""
    certificates = Certificates(tmp_path / "certs")
    async with Cluster(1, factor=1, certificates=certificates, auditor=audited(tmp_path)) as cluster:
        client = await cluster.client()
        await client.put("secret", b"v")
        await tell(cluster.nodes[0])
    log = tmp_path / "n0" / "audit-000001.log"
    authorities = (tmp_path / "certs" / "ca.crt").read_bytes()
    [whole] = check([log], authorities)
    assert whole.problems == []
    assert whole.signed > 3
    made_again(log, 3)
    [changed] = check([log], authorities)
    assert changed.signed == 0
    assert "n0 witnessed a different line" in changed.problems[0]


@pytest.mark.real_time
async def test_full_disk_does_not_stop_a_node_that_signs_its_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("agi.core.dht.node.auth.audit_witnesses.HEADS_S", 0.01)
    certificates = Certificates(tmp_path / "certs")
    async with Cluster(1, factor=1, certificates=certificates, auditor=audited(tmp_path)) as cluster:
        node = cluster.node(0)
        assert node.auditor is not None
        client = await cluster.client()

        def full(*_: object, **__: object) -> None:
            raise StorageFull("the disk is full")

        with monkeypatch.context() as later, capture_logs() as lines:
            later.setattr(node.auditor.log, "write", full)
            await until(lambda: any(line["event"] == "audit_head_not_written" for line in lines))
        await client.put("k", b"v")
        log = tmp_path / "n0" / "audit-000001.log"
        await until(lambda: any(line["what"] == "head" for line in lines_of(log)))
        assert node.fatal is None


def test_only_the_node_itself_can_sign_its_head(tmp_path: Path) -> None:
    certificates = Certificates(tmp_path / "certs")
    strangers = Certificates(tmp_path / "strangers")
    authorities = (tmp_path / "certs" / "ca.crt").read_bytes()
    head = SignedHead("n0", "log", 7, "0" * 64)
    signed = sign(head, certificates.node("n0").parts)
    assert signature_error(signed, authorities) == ""
    assert signature_error(msgspec.structs.replace(signed, number=8), authorities) == "its signature is invalid"
    assert signature_error(sign(head, certificates.node("n1").parts), authorities) == "it was signed by node n1"
    assert signature_error(sign(head, certificates.user("client").parts), authorities) == "it was signed by user client"
    assert signature_error(sign(head, strangers.node("n0").parts), authorities).endswith("not issued by a trusted CA")


def test_a_node_with_an_rsa_key_signs_too(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """For example, a node with a certificate from the site's CA."""
    certificates = Certificates(tmp_path)
    key = rsa.generate_private_key(65537, 2048)
    monkeypatch.setattr(ec, "generate_private_key", lambda curve: key)
    signed = sign(SignedHead("n0", "log", 7, "0" * 64), certificates.node("n0").parts)
    unpack_head(pack_head(signed))
    authorities = (tmp_path / "ca.crt").read_bytes()
    assert signature_error(signed, authorities) == ""
    assert signature_error(msgspec.structs.replace(signed, number=8), authorities) == "its signature is invalid"


@pytest.mark.real_time
async def test_one_users_denials_do_not_hide_anothers(tmp_path: Path) -> None:
    certificates = Certificates(tmp_path / "certs")
    for name in ("ann", "bob"):
        certificates.make(name, "reader")
    async with Cluster(1, factor=1, certificates=certificates, auditor=audited(tmp_path)) as cluster:
        ann = await cluster.client(host="ann")
        bob = await cluster.client(host="bob")
        for client, key in [*((ann, str(n)) for n in range(3 * REASONS_MAX)), (bob, "plan")]:
            with pytest.raises(AccessDenied):
                await client.put(key, b"v")
        total = cluster.node(0).denials.total
    denied = [line for line in lines_of(tmp_path / "n0" / "audit-000001.log") if "error" in line]
    assert [line["who"] for line in denied[: REASONS_MAX + 2]] == ["ann"] * (REASONS_MAX + 1) + ["bob"]
    assert sum(1 + line.get("more", 0) for line in denied) == total, "the later entries count the suppressed ones"


@pytest.mark.parametrize("seed", range(3))
def test_every_denial_and_refused_connection_is_logged_or_counted(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    clock = mock.Mock()
    now = 0.0
    auditor = Auditor(AuditLog(tmp_path, 1 << 30), "access", clock)
    auditor.start("n0")
    for _ in range(500):
        now = clock.monotonic.return_value = now + rng.choice([0.01] * 50 + [4.0, 11.0])
        reason = str(rng.randrange(2 * REASONS_MAX))
        auditor.denied("ann", "", Get(0, 0, 0, [reason.encode()]))
        auditor.connections.add("link_refused", reason)
    auditor.stop()
    for what in ("get", "refused"):
        counts = [1 + line.get("more", 0) for line in lines_of(tmp_path / "audit-000001.log") if line["what"] == what]
        assert len(counts) < sum(counts) == 500


@pytest.mark.real_time
async def test_a_quiet_node_signs_its_last_entries_and_signs_again_with_a_new_certificate(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("agi.core.dht.node.auth.audit_witnesses.HEADS_S", 0.005)
    monkeypatch.setattr("agi.core.dht.node.auth.audit.SYNC_S", 1000.0)
    certificates = Certificates(tmp_path / "certs")
    async with Cluster(2, factor=1, certificates=certificates, auditor=audited(tmp_path)) as cluster:
        node, witness = cluster.living()
        assert node.auditor is not None
        assert node.guard is not None
        log = node.auditor.log
        witnesses = witness.audit_witnesses
        witness.audit_witnesses = None

        def heads(of: str) -> list[int]:
            return [line["line"] for line in lines_of(tmp_path / of / "audit-000001.log") if line["what"] == "head"]

        log.sync(log.head)
        log.write("delete")
        entry = log.head.number
        await until(lambda: heads("n0") == [entry - 1])
        log.sync(log.head)
        await until(lambda: heads("n0")[-1] >= entry)
        await asyncio.sleep(0.05)  # No witness takes it meanwhile.
        witness.audit_witnesses = witnesses
        await until(lambda: heads("n1"))
        assert heads("n1") == heads("n0")[1:]
        certificates.make("n0", kind=NODE)
        assert node.guard.identity.refresh()
        await until(lambda: len(heads("n1")) == 2)
