"""Names and environment variables used with certificates.

All node certificates in a cluster share one DNS name. Clients verify that name instead of an address, so nodes can
move.

>>> server_name("dht"), server_name("My_Cluster")
('node.dht.agi-dht', 'node.x-c49d15d92c203b3d.agi-dht')
"""

from __future__ import annotations

import hashlib
import re

ANY_CLUSTER_NAME = "node.agi-dht"
"""A DNS name in all node certificates, for a client whose configuration does not know the cluster's name."""
NATIVE_WIRE = "agi-dht"
"""The ALPN id of the native protocol."""
IDENTITY_VARIABLE = "AGI_DHT_IDENTITY"
"""The environment variable with the path of a client's identity file, which holds its TLS key and certificate."""
OUTSIDE_VARIABLE = "AGI_DHT_IDENTITY_OUTSIDE"
"""The environment variable that keeps the path of the user's own identity file during a batch job, in which
AGI_DHT_IDENTITY points to the job's. Clients use it for clusters other than the job's."""
PLAINTEXT_NODES_VARIABLE = "AGI_DHT_OPEN_NODES"
"""The environment variable that lists the addresses of a batch job's nodes if they use no certificates. Clients use
plaintext with them, and do not present AGI_DHT_IDENTITY, which is meant for another cluster."""


def server_name(cluster: str) -> str:
    """Returns the DNS name that every node certificate of a cluster contains, and that clients verify. A cluster name
    that is not a lower-case DNS label is hashed."""
    if not re.fullmatch(r"(?!x-)[a-z0-9]([a-z0-9-]{0,50}[a-z0-9])?", cluster):
        cluster = "x-" + hashlib.sha256(cluster.encode()).hexdigest()[:16]
    return f"node.{cluster}.agi-dht"


def shared_names(cluster: str) -> list[str]:
    """Returns the DNS names that a cluster's node certificates have in common. Users spell out the cluster's name.

    >>> shared_names("dht"), shared_names("My_Cluster")[1]
    (['node.dht.agi-dht', 'node.agi-dht'], 'node.My_Cluster.agi-dht')
    """
    names = dict.fromkeys([server_name(cluster), f"node.{cluster}.agi-dht", ANY_CLUSTER_NAME])
    return list(filter(is_dns_name, names))


def is_dns_name(name: str) -> bool:
    """Whether TLS libraries accept this name in a certificate. Some reject the whole certificate for a bad one."""
    return len(name) <= 253 and re.fullmatch(r"[\w-]{1,63}(\.[\w-]{1,63})*", name, re.ASCII) is not None
