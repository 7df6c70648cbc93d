"""Commands that show key placement: ring and locate."""

from __future__ import annotations

import sys
from typing import Any

import click

from agi.core.dht.cli import output
from agi.core.dht.cli.connection import cluster_options, connected
from agi.core.dht.ring import Ring
from agi.core.dht.ring.topology import Topology
from agi.core.dht.types import encode_key


@click.command()
@cluster_options()
def ring() -> None:
    """Show each node's share of the keys.

    `primary` ("first copies" on a terminal) is the fraction of the ring for which the node is the first replica. `with
    replicas` ("all copies") is the fraction for which it is any replica. Both are computed from the ring, so actual
    shares differ when there are few keys.

    --json prints {"cluster", "epoch", "factor", "replicas", "hash_algorithm", "nodes": [{"node_id", "address", "state",
    "reachable", "primary_share", "replica_share", "virtual_nodes", "weight", "rack", "zone"}]}. Shares are from 0 to 1.

    Examples:

        agi-dht ring

        agi-dht ring --json
    """
    with connected() as client:
        topology = client.topology()
    built = Topology.from_reply(topology).ring_of_all()
    replicas = min(topology["factor"], len(built.nodes))
    primary = built.ownership(1)
    held = built.ownership(replicas)
    points = {node.node_id: Ring([node], built.hash_algorithm, 1).vnode_count for node in built.nodes}
    rows: list[dict[str, Any]] = []
    for member in topology["members"]:
        name = member["node_id"]
        summary = {field: member[field] for field in ("address", "state", "reachable")}
        shares = {"primary_share": primary[name], "replica_share": held[name], "virtual_nodes": points[name]}
        labels = {field: member[field] for field in ("weight", "rack", "zone")}
        rows.append({"node_id": name, **summary, **shares, **labels})
    if output.as_json():
        shown = {name: topology[name] for name in ("cluster", "epoch", "factor")}
        output.document({**shown, "replicas": replicas, "hash_algorithm": topology["hash_algorithm"], "nodes": rows})
        return
    titles = ("primary", "with replicas", "vnodes")
    if people := sys.stdout.isatty():
        output.line(f"Each key has {replicas} cop{'y' if replicas == 1 else 'ies'}. A node's share of the keys:")
        titles = ("first copies", "all copies", "points on the ring")
    columns = ("node", "address", "state", *titles, "weight", "rack", "zone")
    output.table(
        columns,
        [
            (
                row["node_id"],
                row["address"],
                row["state"] if row["reachable"] else f"{row['state']}, unreachable",
                f"{row['primary_share']:.1%}",
                f"{row['replica_share']:.1%}",
                str(row["virtual_nodes"]),
                "-" if people and row["weight"] == 1 else f"{row['weight']:g}",
                row["rack"] or "-",
                row["zone"] or "-",
            )
            for row in rows
        ],
    )


@click.command()
@click.argument("key")
@cluster_options()
def locate(key: str) -> None:
    """Show a key's replicas and what each one stores.

    A replica's state is live, absent, tombstone (deleted), expired or unreachable. Replicas may differ temporarily; a
    QUORUM read repairs them. The size is that of the whole record, which is 40 bytes larger than the value.

    --json prints {"key", "token", "replicas": [{"node_id", "state", and "version", "bytes", "expires_at", "ballot" (for
    a key under consensus), or "error"}]}. The first replica is the preferred one.

    Example:

        agi-dht locate agent:42
    """
    encode_key(key)
    with connected() as client:
        located = client.locate(key)
    replicas: list[dict[str, Any]] = [{"node_id": name, **held} for name, held in located["replicas"].items()]
    if output.as_json():
        for held in replicas:
            if "version" in held:
                held |= output.exact("version", held["version"])
        output.document({"key": key, **output.exact("token", located["token"]), "replicas": replicas})
        return
    output.line(f"token {located['token']}")
    rows = []
    for held in replicas:
        size = f"{held['bytes']} B" if "bytes" in held else ""
        expires = output.time_text(held["expires_at"]) if "expires_at" in held else ""
        state = f"{held['state']}: {held['error']}" if "error" in held else held["state"]
        rows.append((held["node_id"], state, str(held.get("version", "")), size, expires))
    output.table(("replica", "state", "version", "record", "expires"), rows)
