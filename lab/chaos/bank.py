"""The bank workload: clients transfer money between accounts in transactions, and check that the total is constant."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Sequence

from agi.core.dht.client import DHTClient, Transaction
from agi.core.dht.errors import DHTError
from lab.chaos.auditor import PromiseChecker, PromiseKind, WriteOutcome
from lab.chaos.load import HUNG_S, TIMEOUT_S, nothing_written
from lab.chaos.report import RunJournal

ACCOUNTS = [f"bank:{number}" for number in range(8)]
MONEY = 100
BANKERS = 2
THINK_S = 0.05
COUNT_SHARE = 0.3


async def open_accounts(client: DHTClient) -> None:
    async def fill(tx: Transaction) -> None:
        for account in ACCOUNTS:
            tx.put(account, b"%d" % MONEY)

    await client.transact(fill, timeout=30.0)


class Banker:
    def __init__(
        self, name: str, clients: Sequence[DHTClient], auditor: PromiseChecker, journal: RunJournal, rng: random.Random
    ) -> None:
        self._name = name
        self._clients = clients
        self._auditor = auditor
        self._journal = journal
        self._rng = rng

    async def run(self, stop: asyncio.Event) -> None:
        """Runs until `stop` is set, then finishes the current transaction."""
        while not stop.is_set():
            client = self._rng.choice(self._clients)
            count = self._rng.random() < COUNT_SHARE
            began = self._journal.now
            name = "count" if count else "move"
            try:
                async with asyncio.timeout(TIMEOUT_S + HUNG_S):
                    await (self.count(client) if count else self._move(client))
            except DHTError as error:
                outcome = WriteOutcome.FAILED if nothing_written(error) else WriteOutcome.UNKNOWN
                self._journal.tally.failed(name, self._journal.now - began, outcome, error)
            except TimeoutError:
                text = f"a transaction took {TIMEOUT_S + HUNG_S:g} s, its deadline is {TIMEOUT_S:g} s"
                self._auditor.found(PromiseKind.HUNG, self._name, text, self._journal.now)
            else:
                self._journal.tally.acknowledged(name, self._journal.now, self._journal.now - began)
            await asyncio.sleep(self._rng.expovariate(1.0 / THINK_S))

    async def _move(self, client: DHTClient) -> None:
        source, target = self._rng.sample(ACCOUNTS, 2)
        amount = self._rng.randint(1, MONEY)

        async def move(tx: Transaction) -> None:
            has = int(await tx.get(source) or 0)
            other = int(await tx.get(target) or 0)
            moved = min(has, amount)
            tx.put(source, b"%d" % (has - moved))
            tx.put(target, b"%d" % (other + moved))

        await client.transact(move, timeout=TIMEOUT_S)

    async def count(self, client: DHTClient) -> None:
        found = await client.transact(lambda tx: tx.get_many(ACCOUNTS), timeout=TIMEOUT_S)
        money = sum(int(value or 0) for value in found.values())
        if money != MONEY * len(ACCOUNTS):
            text = f"there are {money} in all accounts, not {MONEY * len(ACCOUNTS)}: {found}"
            self._auditor.found(PromiseKind.TORN, "bank", text, self._journal.now)
