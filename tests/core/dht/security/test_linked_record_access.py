"""The record of a one-round commit names the other keys of its transaction, so not every user may see it (X25)."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from certificates import Certificates
from cluster import Cluster
from security.custom_roles_support import AGENT, _order
from waiting import until

from agi.core.dht.client import Transaction
from agi.core.dht.protocol.formats.record import FLAGS, LINKED_FLAG
from agi.core.dht.protocol.roles import RoleCommand
from agi.core.dht.protocol.wire.messages import Changes
from agi.core.dht.watch.feeds import ClientFeed, Feeds


@pytest.mark.real_time
async def test_only_a_watcher_that_may_read_every_key_is_sent_linked_records(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    certificates = Certificates(tmp_path / "certs")
    certificates.make("ann", "agent")
    sent: dict[str, list[bytes]] = {"client": [], "ann": []}
    send = Feeds._send_message

    def note(feeds: Feeds, feed: ClientFeed, message: Any) -> None:
        if type(message) is Changes:
            linked = [record for record in message.records if record and record[FLAGS] & LINKED_FLAG]
            sent[feed.session.principal.name] += linked
        send(feeds, feed, message)

    async def write(tx: Transaction) -> None:
        for key in await tx.get_many(["skill:a", "secret"]):
            tx.put(key, b"1")

    monkeypatch.setattr(Feeds, "_send_message", note)
    async with Cluster(3, certificates=certificates) as cluster:
        admin = await cluster.client()
        await admin.wait_healthy()
        await _order(admin, RoleCommand("set", "agent", AGENT))
        await until(lambda: all(node.guard and "agent" in node.guard.table.roles for node in cluster.living()))
        ann = await cluster.client(host="ann", unix=False)
        async with admin.copy("skill:") as whole, ann.copy("skill:") as limited:
            await admin.transact(write)
            for copy in whole, limited:
                await copy.catch_up()
                assert dict(copy) == {"skill:a": b"1"}
    assert {b"secret" in record for record in sent["client"]} == {True}
    assert {b"secret" in record for record in sent["ann"]} == {False}
