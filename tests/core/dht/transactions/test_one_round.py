"""What a commit in one round costs, when it is used, and what it leaves behind."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest
from certificates import Certificates
from cluster import Cluster
from msgspec.structs import replace
from waiting import until

from agi.core.dht.client import DHTClient, Transaction
from agi.core.dht.coordinator.linked import CLEANUP_AT_COMMIT_RECORDS
from agi.core.dht.protocol.formats.record import FLAGS, HELD
from agi.core.dht.protocol.invariants import InvariantViolation
from agi.core.dht.protocol.registers import linked
from agi.core.dht.protocol.registers.commit_all import LINKED_BYTES_MAX, LINKED_KEYS_MAX
from agi.core.dht.protocol.registers.consensus import (
    IF_VERSION,
    PUT,
    Done,
    State,
    ballot,
    is_register,
    overtaken,
    reclaim_watermark_of,
    register_of,
    state_of,
)
from agi.core.dht.protocol.registers.operations import apply
from agi.core.dht.protocol.roles import Role, RoleCommand, pack
from agi.core.dht.protocol.wire.messages import Op
from agi.core.dht.transactions.attempt import LINKED_READ_BYTES
from agi.core.dht.transport.sessions import PeerSession

NAME = b"n" * 16
OLD = State(10, b"old", 0, 1, (Done(b"o" * 16, 10, 0),))
IN_DOUBT = linked.with_link(OLD, State(20, b"new", 0, 1, (*OLD.done, Done(NAME, 20, 1))), NAME, [b"other"])


async def add(tx: Transaction, keys: tuple[str, ...] = ("a", "b")) -> None:
    for key, value in (await tx.get_many(keys)).items():
        tx.put(key, b"%d" % (int(value or 0) + 1))


def rounds(cluster: Cluster) -> int:
    return sum(node.metrics.rounds for node in cluster.living())


def commits(cluster: Cluster) -> int:
    return sum(node.ready_coordinator().commits.committed for node in cluster.living())


def is_clean(cluster: Cluster, *keys: str) -> bool:
    return not any(record and record[FLAGS] & HELD for key in keys for record in cluster.held(key))


@pytest.mark.parametrize("nodes", [1, 2, 3])
async def test_repeated_transfers_take_one_round_each(nodes: int) -> None:
    async with Cluster(nodes) as cluster:
        client = await cluster.client()
        for _ in range(20):
            await client.transact(add)
        assert (rounds(cluster), commits(cluster)) == (20, 20)
        assert all(len(state_of(record).commit_records) <= 1 for record in cluster.held("a"))
        assert await client.get_many(["a", "b"]) == {"a": b"20", "b": b"20"}


async def test_on_a_larger_cluster_only_keys_with_the_same_replicas_commit_in_one_round() -> None:
    async with Cluster(5) as cluster:
        client = await cluster.client()
        for key in map("k{}".format, range(30)):
            before = commits(cluster)
            await client.transact(partial(add, keys=(f"{key}a", f"{key}b")))
            assert commits(cluster) - before == ({*cluster.holders(f"{key}a")} == {*cluster.holders(f"{key}b")})
        assert 0 < commits(cluster) < 30


async def test_a_commit_needs_only_a_majority() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await cluster.down(2)
        for _ in range(3):
            await client.transact(add)
        assert rounds(cluster) == commits(cluster) == 3


async def test_idle_keys_lose_their_links_and_their_previous_values() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await client.put_many({"a": b"secret", "b": b"secret", "c": b"secret"})

        async def change(tx: Transaction) -> None:
            tx.put("a", b"1")
            tx.put("b", b"1")
            tx.delete("c")

        await client.transact(change)
        assert any(b"secret" in record for record in cluster.held("c"))
        await until(lambda: is_clean(cluster, "a", "b", "c"))
        assert not any(b"secret" in record for key in "abc" for record in cluster.held(key))
        assert rounds(cluster) == 1 + 3 + 1, "the commit, each link, and one commit record"
        assert not any(node.replica.vouches for node in cluster.living())


async def test_the_replicas_clean_up_after_a_lost_coordinator() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await client.transact(add)
        await asyncio.sleep(0.05)
        await cluster.down(0)
        await until(lambda: not any(record[FLAGS] & HELD for key in "ab" for record in cluster.held(key)[1:]))
        assert await client.get_many(["a", "b"]) == {"a": b"1", "b": b"1"}


async def test_a_hot_key_does_not_collect_the_commit_records_of_idle_ones() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        for number in range(40):
            await client.transact(partial(add, keys=("hot", f"cold{number}")))
            assert len(state_of(cluster.held("hot")[0]).commit_records) <= CLEANUP_AT_COMMIT_RECORDS + 1
        assert commits(cluster) == 40


async def copy(client: DHTClient, sources: list[str], targets: list[str], value: bytes = b"1") -> None:
    async def change(tx: Transaction) -> None:
        await tx.get_many(sources)
        for key in targets:
            tx.put(key, value)

    await client.transact(change)
    assert await client.get_many(targets) == dict.fromkeys(targets, value)


async def test_what_does_not_fit_commits_in_two_phases() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await client.put("plain", b"1")
        for key in "pqr":
            await client.incr(key)
        await client.put("large", bytes(LINKED_READ_BYTES + 1), if_absent=True)
        await copy(client, ["large"], ["a"])
        await copy(client, ["plain"], ["a", "b"])
        await copy(client, ["absent"], ["c", "d"])
        await copy(client, [*"pqr"], ["e", "f"])
        await copy(client, [], [f"k{number}" for number in range(LINKED_KEYS_MAX + 1)])
        await copy(client, [], ["g", "h"], bytes(LINKED_BYTES_MAX // 2))
        assert commits(cluster) == 0
        assert not any(map(is_register, cluster.held("plain")))
        await copy(client, [*"pq"], ["i"])
        assert commits(cluster) == 1


@pytest.mark.real_time
async def test_a_reader_with_a_narrow_role_does_not_learn_a_transactions_other_keys(tmp_path, monkeypatch) -> None:
    certificates = Certificates(tmp_path)
    received = []
    certificates.make("ann", "narrow")

    def noting(send):
        def note(session, link, message):
            if session.principal.name == "ann":
                received.extend(filter(None, getattr(message, "records", ())))
            return send(session, link, message)

        return note

    for name in ("send", "answer"):
        monkeypatch.setattr(PeerSession, name, noting(getattr(PeerSession, name)))
    async with Cluster(3, certificates=certificates) as cluster:
        client = await cluster.client()
        await client._core.live().query("n0", "access", pack(RoleCommand("set", "narrow", Role(("shared",), (), ()))))
        ann = await cluster.client(host="ann")
        await client.incr("shared")
        async with ann.copy("shared") as live:
            await client.transact(partial(add, keys=("shared", "secret")))
            assert await ann.get("shared") == b"2"
            await live.catch_up()
            assert live.get("shared") == b"2"
    assert any(record[FLAGS] & HELD for record in received)
    assert not any(b"secret" in record for record in received)


def test_a_rollback_restores_the_content_but_never_reuses_the_version() -> None:
    state = linked.roll_back_link(state_of(register_of(b"k", ballot(1, 1), IN_DOUBT)))
    assert replace(state, done=OLD.done) == OLD
    after, _ = apply(Op(b"p" * 16, b"k", PUT), b"k", state, 1, lambda above: above + 1)
    assert after.version > IN_DOUBT.version


@pytest.mark.violates
def test_a_key_in_doubt_is_neither_written_nor_reported_nor_reclaimed() -> None:
    with pytest.raises(InvariantViolation, match="X20"):
        apply(Op(b"p" * 16, b"k", PUT), b"k", IN_DOUBT, 1, lambda above: above + 1)
    with pytest.raises(InvariantViolation, match="X19"):
        linked.with_link(IN_DOUBT, IN_DOUBT, b"m" * 16, [])
    record = register_of(b"k", ballot(1, 1), replace(IN_DOUBT, expires_ms=5))
    assert overtaken(Op(b"p" * 16, b"k", PUT, IF_VERSION, version=OLD.version), record, 1) is None
    assert reclaim_watermark_of(record) is None
