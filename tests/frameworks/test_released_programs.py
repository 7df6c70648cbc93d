"""Applications can read everything that they stored with a released version."""

from __future__ import annotations

import pytest
import redis
from integration_cases import CASES
from released_programs import PREFIXES, SETTINGS, SKIPPED, read_by_redis
from upgrades.unpacked import unpack, versions_with

from agi.core.dht.local import LocalCluster

VERSIONS = versions_with("programs")
NEWER = {"DHTVectorStore", "DHTNodeCache"}
EXPIRED = {"DHTRendezvousBackend"}
RUNS_AGAIN = "DHTMemoizer"
"""Version 0.6.1 identified an app by its name alone, so its results may be those of other code and are never read."""
WRITTEN = [
    (version, name, prefix)
    for version in VERSIONS
    for name, case in CASES.items()
    for prefix in PREFIXES
    if case.keeps and name not in EXPIRED and (name, prefix) not in SKIPPED
    if version != "0.6.1" or name not in NEWER
]


@pytest.fixture(scope="module")
def cluster(request, tmp_path_factory):
    with LocalCluster(
        1, unpack("programs", request.param, tmp_path_factory.mktemp("released")), settings=SETTINGS
    ) as cluster:
        yield cluster


@pytest.mark.parametrize(("cluster", "name", "prefix"), WRITTEN, indirect=["cluster"], scope="module")
def test_integrations_read_the_data_of_released_versions(cluster, name: str, prefix: str | None, request) -> None:
    case = CASES[name]
    version = request.node.callspec.params["cluster"]
    with case.kind.connect(cluster.addresses[0], prefix=prefix, **case.settings) as made:
        expected = None if (version, name) == ("0.6.1", RUNS_AGAIN) else f"by {name} at {prefix}"
        assert case.find(made, "a") == expected


@pytest.mark.parametrize("cluster", VERSIONS, indirect=True)
def test_redis_port_reads_the_data_of_a_released_version(cluster) -> None:
    port = cluster._cluster.node(0).announced["redis_port"]
    numbers = [b"%d" % i for i in range(500)]
    lasting = {
        "0 text": "é\0".encode(),
        "0 count": b"41",
        "0 ": b"no name",
        "0 list": numbers[:5],
        "0 long list": numbers,
        "0 set": set(numbers[:20]),
        "0 scores": [(b"low", 1.0), (b"high", 2.5)],
        "3 text": b"of another database",
    }
    expiring = {"0 hash": {b"name": b"ann", b"visits": b"3"}, "0 expires": b"later"}
    assert read_by_redis(port) == {
        **{name: (value, False) for name, value in lasting.items()},
        **{name: (value, True) for name, value in expiring.items()},
    }
    with redis.Redis(port=port) as client:
        assert client.rpush("long list", "more") == 501
        assert client.lrange("long list", 499, -1) == [b"499", b"more"]
