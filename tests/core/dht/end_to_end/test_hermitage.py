"""The isolation anomalies of Kleppmann's Hermitage, on real nodes and with both commit paths.

Transactions have no predicate reads, so anomalies of predicates do not apply. Writes are buffered until the
commit, so aborted and intermediate reads cannot occur.
"""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterator, Iterator

import pytest

from agi.core.dht import DHTClient
from agi.core.dht.client.api.transactions import steps as transaction_steps
from agi.core.dht.local import LocalCluster
from agi.core.dht.protocol.registers.transaction_terms import NewValue
from agi.core.dht.transactions.steps import Conflict

pytestmark = pytest.mark.heavy
TIMEOUT_S = 50.0


class Session:
    """One attempt of a transaction on the keys x and y, which a test runs step by step."""

    def __init__(self, client: DHTClient, prefix: str) -> None:
        self._prefix = prefix.encode()
        self._attempt = client._steps.new_attempt(0, client._steps.monotonic() + TIMEOUT_S)

    async def read(self, name: str) -> int:
        key = self._prefix + name.encode()
        await self._attempt.load_snapshot([key], [key, *self._attempt.seen])
        return int(self._attempt.seen[key].value)

    async def commit(self, **values: int) -> None:
        await self._attempt.finish(
            {self._prefix + name.encode(): NewValue(b"%d" % new) for name, new in values.items()}
        )


class Table:
    def __init__(self, client: DHTClient) -> None:
        self.client = client
        self.prefix = secrets.token_hex(4)

    def begin(self) -> Session:
        return Session(self.client, self.prefix)

    async def rows(self) -> tuple[int, ...]:
        found = await self.client.transact(lambda tx: tx.get_many([self.prefix + name for name in "xy"]))
        return tuple(map(int, found.values()))


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(3) as cluster:
        yield cluster


@pytest.fixture(params=["one round", "two phases"])
async def table(
    request: pytest.FixtureRequest, cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Table]:
    monkeypatch.setattr(transaction_steps, "VALIDATE_S", TIMEOUT_S)  # A slow validation would count as a conflict.
    if request.param == "two phases":
        request.getfixturevalue("two_phases")
    async with DHTClient(timeout=TIMEOUT_S) as client:
        await client.connect(cluster.addresses)
        table = Table(client)
        for name, value in (("x", b"10"), ("y", b"20")):
            await client.put(table.prefix + name, value, if_absent=True)
        yield table


async def both_read(table: Table, first_keys: str, second_keys: str) -> tuple[Session, Session]:
    sessions = table.begin(), table.begin()
    for session, names in zip(sessions, (first_keys, second_keys), strict=True):
        for name in names:
            assert await session.read(name) == {"x": 10, "y": 20}[name]
    return sessions


@pytest.mark.parametrize(
    ("reads", "first", "second"),
    [
        pytest.param(("xy", "xy"), {"x": 11, "y": 21}, {"x": 12, "y": 22}, id="write cycles"),
        pytest.param(("y", "x"), {"x": 11}, {"y": 22}, id="circular information flow"),
        pytest.param(("xy", "xy"), {"x": 11}, {"x": 12}, id="lost update"),
        pytest.param(("xy", "xy"), {"x": 11}, {"y": 21}, id="write skew"),
    ],
)
async def test_only_the_first_of_two_conflicting_transactions_commits(
    table: Table, reads: tuple[str, str], first: dict[str, int], second: dict[str, int]
) -> None:
    winner, loser = await both_read(table, *reads)
    await winner.commit(**first)
    with pytest.raises(Conflict):
        await loser.commit(**second)
    assert await table.rows() == (first.get("x", 10), first.get("y", 20))


async def test_no_read_skew(table: Table) -> None:
    reader, writer = await both_read(table, "x", "xy")
    await writer.commit(x=12, y=18)
    with pytest.raises(Conflict):
        await reader.read("y")


async def test_an_observed_transaction_does_not_vanish(table: Table) -> None:
    await table.begin().commit(x=11, y=19)
    reader = table.begin()
    assert (await reader.read("x"), await reader.read("y")) == (11, 19)
    assert await table.rows() == (11, 19)
