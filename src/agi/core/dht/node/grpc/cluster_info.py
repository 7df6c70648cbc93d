"""Builds the gRPC responses for cluster topology, key placement and node status."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from agi.core.dht.node.grpc.gateway import Gateway
from agi.core.dht.node.grpc.messages import ServiceCall
from agi.core.dht.proto import dht_pb2 as pb
from agi.core.dht.protocol.wire.messages import Query
from agi.core.dht.runtime.version import program_version
from agi.core.dht.types import PROTOCOL_VERSION


async def topology(gateway: Gateway, message: Query, call: ServiceCall) -> pb.GetTopologyResponse:
    node = gateway.node
    node.ready_coordinator()
    answer: Mapping[str, Any] = node.queries.topology()

    nodes = [
        pb.Node(
            node_id=member["node_id"],
            address=member["address"],
            http_address=member["http_address"],
            weight=member["weight"],
            virtual_nodes=answer["virtual_nodes"],
            metadata={label: member[label] for label in ("rack", "zone") if member[label]},
        )
        for member in answer["members"]
    ]

    return pb.GetTopologyResponse(
        cluster=answer["cluster"],
        epoch=answer["epoch"],
        replication_factor=answer["factor"],
        hash_algorithm=answer["hash_algorithm"],
        nodes=nodes,
    )


async def locate(gateway: Gateway, message: Query, call: ServiceCall) -> pb.LocateResponse:
    node = gateway.node
    key = message.key
    node.ready_coordinator()
    ring = node.ring
    topology = node.topology
    assert ring is not None and topology is not None
    replicas = ring.preference(key, topology.replica_count)
    return pb.LocateResponse(token=ring.token(key), node_ids=replicas, epoch=topology.epoch)


async def status(gateway: Gateway, message: Query, call: ServiceCall) -> pb.StatusResponse:
    node = gateway.node
    store = await node.store_stats()
    reason = node.waiting_for
    topology = node.topology

    return pb.StatusResponse(
        node_id=node.node_id,
        cluster=node.config.cluster.name,
        program_version=program_version(),
        protocol_version=PROTOCOL_VERSION,
        ready=not reason,
        reason=reason,
        epoch=topology.epoch if topology is not None else 0,
        replication_factor=node.config.replication.factor,
        failures_tolerated=node.failures_tolerated,
        started_at_ms=gateway.started_at_ms,
        peers=[
            pb.StatusResponse.Peer(
                node_id=name,
                address=peer.member.address,
                connected=name in node.peers.connected,
                status=pb.MemberStatus.Value(f"MEMBER_STATUS_{node.detector.status(name).name}"),
            )
            for name, peer in sorted(node.peers.all.items())
        ],
        keys=store.records if store is not None else None,
    )
