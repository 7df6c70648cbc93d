"""`agi-dht restore-folder`: prepares a copied data directory for a new cluster."""

from __future__ import annotations

import asyncio
import random
import secrets
from pathlib import Path

import click

from agi.core.dht import system
from agi.core.dht.cli import output
from agi.core.dht.cli.connection import json_option
from agi.core.dht.errors import FolderMismatch
from agi.core.dht.runtime.entry_point import FILE
from agi.core.dht.security.revoked import REPEAT_REVOCATIONS


@click.command()
@click.argument("folder", type=FILE, metavar="DIR")
@json_option
def restore_folder(folder: Path) -> None:
    """Prepare a copied data directory for a new cluster.

    DIR is a copy of a stopped node's data directory. Run this once on each node's copy, then start all the nodes
    with their original ids, at any addresses. They form a new cluster with the data, which never merges with the old
    cluster even if both are running.

    Never combine copies from different times, because that splits transactions. Copy a snapshot's directory before you
    prepare it, because opening it changes it.

    If a copy is lost, start that node on an empty directory with --replace and its own id. The other nodes stream its
    data to it, provided that a majority of each key's replicas remains. If you have no machine for that node, list a
    placeholder address in --peers and cluster.force_start_without on the others.

    The cluster forms once all nodes are up. The replication factor and weights must match the backup, whose racks and
    zones apply. Run `agi-dht wait-healthy` before you admit clients.

    --json prints {"folder", "node_id", "nodes": [the ids of all nodes in the backup]}.

    Example:

        agi-dht restore-folder /backup/n0

        agi-dht serve --node-id n0 --path /backup/n0 --peers new1:7000,new2:7000

        agi-dht serve --node-id n2 --path /new --peers new0:7000 --replace n2
    """
    from agi.core.dht.local_mode.sharing import share_store_files
    from agi.core.dht.replica.identity import NO_CLUSTER_DATA, Ledger
    from agi.core.dht.ring import token_bytes
    from agi.core.dht.ring.topology import Topology
    from agi.core.dht.storage.directory_kinds import DUMP_ADVICE, Purpose, check_directory, has_store
    from agi.core.dht.storage.rocksdb.meta import StoredMetadata
    from agi.core.dht.storage.rocksdb.store import RocksStore

    check_directory(folder, Purpose.NODE)
    advice = DUMP_ADVICE.format(word=system.quote(folder))
    if not folder.exists():
        raise click.BadParameter(f"Directory '{folder}' does not exist.", param_hint="'DIR'")
    if not folder.is_dir():
        raise click.BadParameter(f"Directory '{folder}' is a file. {advice}", param_hint="'DIR'")
    if not has_store(folder):
        raise FolderMismatch(f"{NO_CLUSTER_DATA}. {advice}")

    async def restore() -> tuple[str, Topology]:
        await Ledger(StoredMetadata(folder)).identity_to_restore()  # Opening the store would change its files.
        # No key is looked up, so any hash will do.
        store = RocksStore(folder, token_bytes("xxh3"), facts_only=True)
        await store.open()
        try:
            return await Ledger(store).restore(random.Random(secrets.randbits(64)))
        finally:
            await store.close()
            share_store_files(str(folder))

    name, topology = asyncio.run(restore())
    members = [member.node_id for member in topology.members]
    output.note(REPEAT_REVOCATIONS)
    output.result(
        {"folder": str(folder), "node_id": name, "nodes": members},
        f"{folder} is ready: start it with --node-id {system.quote(name)}. "
        f"The new cluster needs all of {', '.join(members)}. "
        "If a copy is lost, start that node on an empty directory with --replace and its own id",
    )
