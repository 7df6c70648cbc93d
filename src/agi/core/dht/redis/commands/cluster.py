"""Discovery commands for Redis Cluster and Sentinel clients.

Every port serves every key, so these commands list the live ports, and clients are never redirected.
"""

from __future__ import annotations

from hashlib import sha1
from typing import Any

from agi.core.dht.redis.engine.command_table import call
from agi.core.dht.redis.engine.endpoints import PortAddress
from agi.core.dht.redis.engine.session import Session, need
from agi.core.dht.redis.resp.replies import NO_LIST, OK, Verbatim, unknown_subcommand

SLOTS = 16384


def _id_of(place: PortAddress) -> bytes:
    """Returns a Redis Cluster node id (40 hexadecimal digits), derived from the host and port of a Redis endpoint."""
    return sha1(f"{place.host}:{place.port}".encode(), usedforsecurity=False).hexdigest().encode()


@call(-2)
async def cluster(session: Session, what: bytes, *words: bytes) -> Any:
    places = await session.port.places.alive()
    own = session.port.places.own
    count = len(places)
    bounds = [SLOTS * at // count for at in range(count + 1)]
    if what.upper() in (b"SLOTS", b"NODES", b"INFO", b"MYID"):
        need(words, 0, f"cluster|{what.decode().lower()}")
    match what.upper():
        case b"SLOTS":  # Each slot range lists all ports, its master first.
            nodes = [[place.host.encode(), place.port, _id_of(place), []] for place in places]
            return [[bounds[at], bounds[at + 1] - 1, *nodes[at:], *nodes[:at]] for at in range(count)]
        case b"NODES":
            lines = []
            for at, place in enumerate(places):
                where = f"{place.host}:{place.port}@{place.port}"
                flags = "myself,master" if place == own else "master"
                share = f"{bounds[at]}-{bounds[at + 1] - 1}"
                lines.append(f"{_id_of(place).decode()} {where} {flags} - 0 0 {at + 1} connected {share}\n")
            return Verbatim("".join(lines).encode())
        case b"INFO":
            fields = {"state": "ok", "slots_assigned": SLOTS, "known_nodes": count, "size": count}
            return Verbatim("".join(f"cluster_{name}:{value}\r\n" for name, value in fields.items()).encode())
        case b"MYID":
            return _id_of(own)
    raise unknown_subcommand("CLUSTER", what)


@call(1, names="READONLY READWRITE ASKING")
async def readonly(session: Session) -> Any:
    return OK


@call(-2)
async def sentinel(session: Session, what: bytes, *words: bytes) -> Any:
    """Handles SENTINEL. Each node's Redis port reports itself as the master. A port that cannot reach the cluster
    reports the master as down, so that the client asks the next sentinel."""
    own = session.port.places.own
    is_down = session.port.places.is_down

    def master(name: bytes) -> dict[bytes, bytes]:
        return {
            b"name": name,
            b"ip": own.host.encode(),
            b"port": b"%d" % own.port,
            b"flags": b"master,s_down" if is_down else b"master",
            b"num-slaves": b"0",
            b"num-other-sentinels": b"0",
            b"quorum": b"1",
        }

    match what.upper():
        case b"GET-MASTER-ADDR-BY-NAME":
            need(words, 1, "sentinel|get-master-addr-by-name")
            return NO_LIST if is_down else [own.host.encode(), b"%d" % own.port]
        case b"MASTERS":
            return [master(b"mymaster")]
        case b"MASTER":
            need(words, 1, "sentinel|master")
            return master(words[0])
        case b"SLAVES" | b"REPLICAS" | b"SENTINELS":
            return []
    raise unknown_subcommand("SENTINEL", what)
