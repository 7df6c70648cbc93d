"""pytest fixtures for testing applications against a cluster (docs/testing.md). pytest loads them automatically.

Nothing is imported until a test requests a fixture.

With `dht_reset = false` in pytest's configuration file, the cluster is never reset, except that `dht_client` still
deletes all keys after each test.

A fixture with a wider scope may load data or stop a node for all of its tests. Until that fixture ends, the cluster is
treated as with `dht_reset = false`.
"""

from __future__ import annotations

import contextlib
import shutil
import threading
import time
from collections.abc import Generator, Iterator
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from agi.core.dht.client import SyncDHTClient
    from agi.core.dht.local import ClusterOfThreads, LocalCluster

NODES = 3
TIMEOUT_S = 20.0
RESET_TIMEOUT_S = 2.0
"""How long a node may take to answer during a reset. After that, it is quicker to replace the nodes."""
DELETE_ROUNDS_MAX = 3


class _SharedCluster:
    """Returns the session's cluster to its initial state between tests.

    Deleting the keys is usually enough. Anything else, such as a fence or a stopped node, costs a restart with
    empty directories.

    Attributes:
        initial: the summary that `inspect` returned after the last reset.
        used: whether a test or fixture may have used the cluster since the last reset.
        owners: the active fixtures of a wider scope that have changed the cluster. A reset would undo their work.
        fixtures: the names of the fixtures through which a test reaches the cluster.
    """

    def __init__(self, local: LocalCluster, threads: ClusterOfThreads) -> None:
        self._local = local
        self._threads = threads
        self.used = False
        self._kept = 0
        self.owners: set[object] = set()
        self.fixtures = {"dht_cluster"}
        self.initial, _ = self.inspect()

    def inspect(self, *, delete: bool = False) -> tuple[object, list[str]]:
        """Returns a summary of the cluster state that deleting keys cannot reset, and a list of the cluster's keys.

        The summary is None if a node does not answer.
        """
        return self._threads._wait(self._inspect(delete))

    def keep_current_clients_open(self) -> None:
        """Exempts the clients that are open now from being closed at the end of a test."""
        self._kept = len(self._threads._clients)

    def end_test(self) -> None:
        """Closes the test's clients, whose queue workers would otherwise go on renewing their leases."""
        self.used = True
        while len(self._threads._clients) > self._kept:
            self._threads._clients.pop().close()

    def end_fixture(self, fixture: object) -> None:
        self.used = True  # Its teardown may write too.
        self.owners.discard(fixture)

    def reset(self) -> None:
        if not self.used or self.owners:
            return
        state, keys = self.inspect(delete=True)
        if state is None or state != self.initial or keys:
            self._threads._wait(self._restart_empty())
            for client in self._threads._clients:
                _wait_until_reconnected(client)
            self.initial, _ = self.inspect()
        self.used = False

    async def _inspect(self, delete: bool) -> tuple[object, list[str]]:
        from agi.core.dht.client import DHTClient
        from agi.core.dht.client.extension import core_of
        from agi.core.dht.errors import DHTError

        timeout_s = RESET_TIMEOUT_S if delete else TIMEOUT_S
        try:
            processes = [self._local.node(i).process for i in range(len(self._local.nodes))]
            async with DHTClient(timeout=timeout_s) as client:
                await client.connect(self._local.addresses, timeout=timeout_s)
                session = core_of(client).live()
                for left in reversed(range(DELETE_ROUNDS_MAX + 1)):
                    stats = [await session.query(name, "stats", b"", timeout_s) for name in session.cluster.nodes]
                    keys = [key async for key in client.iterate_keys(consistency="all")]
                    if not (keys and delete and left):
                        break
                    await client.delete_many(keys)
                fence_checks = sum(each["fence_checks"] for each in stats)
                return (processes, session.cluster.epoch, fence_checks), keys
        except DHTError:
            return None, []

    async def _restart_empty(self) -> None:
        """Replaces the nodes with empty ones at the same addresses, so that open clients reconnect."""
        local = self._local
        for i, node in enumerate(local.nodes):
            if node is not None and node.alive:
                await local.kill(i)
        # Clients take a cluster of at most half the size for an impostor, unless its epoch is higher (I1).
        epoch = await self._last_epoch() if len(local.nodes) >= 2 * NODES else 0
        for i in range(len(local.nodes)):
            with contextlib.suppress(FileNotFoundError):
                shutil.rmtree(local.folder / f"n{i}")
        for held in local._held[NODES:]:
            held.close()
        del local.nodes[NODES:], local.addresses[NODES:], local._held[NODES:]
        await local.__aenter__()
        if epoch:
            await self._advance_epoch_beyond(epoch)

    async def _last_epoch(self) -> int:
        """Returns the highest epoch that a stopped node has stored."""
        from agi.core.dht.errors import StorageError
        from agi.core.dht.replica.identity import Ledger
        from agi.core.dht.storage.rocksdb.meta import StoredMetadata

        epoch = 0
        for i in range(len(self._local.nodes)):
            with contextlib.suppress(StorageError):  # The node was removed, or never started.
                topology = await Ledger(StoredMetadata(self._local.folder / f"n{i}")).topology.load()
                epoch = max(epoch, 0 if topology is None else topology.epoch)
        return epoch

    async def _advance_epoch_beyond(self, epoch: int) -> None:
        """Raises the cluster's epoch above `epoch`, by changing a node's weight back and forth, which moves no data."""
        from agi.core.dht.client import DHTClient

        async with DHTClient(timeout=TIMEOUT_S) as client:
            await client.connect(self._local.addresses, timeout=TIMEOUT_S)
            while (await client.topology())["epoch"] <= epoch:
                for weight in (2, 1):
                    await client.set_weight("n0", weight, timeout=TIMEOUT_S)


def _wait_until_reconnected(client: SyncDHTClient) -> None:
    """Waits until a client reaches the restarted cluster.

    A client refuses nodes with new disks until it has learned that the whole cluster was recreated.
    """
    from agi.core.dht.errors import DHTError, TransportError, Unavailable

    deadline = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline:
        try:
            client.topology()
        except (Unavailable, TransportError):
            threading.Event().wait(0.05)
        except DHTError:  # A test has closed it.
            return
        else:
            return


_SHARED_CLUSTERS: dict[pytest.Config, _SharedCluster] = {}
"""The cluster of each session that has started one and resets it."""


def pytest_addoption(parser: pytest.Parser) -> None:
    text = "whether each test finds dht_cluster healthy and empty, and its clients are closed afterwards"
    parser.addini("dht_reset", text, type="bool", default=True)


@pytest.fixture(scope="session")
def dht_cluster(pytestconfig: pytest.Config) -> Iterator[ClusterOfThreads]:
    """A real three-node cluster, shared by the whole test session. Each test finds it healthy and empty, unless the
    option `dht_reset` is false."""
    from agi.core.dht.local import LocalCluster

    local = LocalCluster(NODES, settings={"storage.wal_sync": "none"})
    with local as cluster:
        if pytestconfig.getini("dht_reset"):
            _SHARED_CLUSTERS[pytestconfig] = _SharedCluster(local, cluster)
        yield cluster
        _SHARED_CLUSTERS.pop(pytestconfig, None)


@pytest.fixture
def dht_client(dht_cluster: ClusterOfThreads, pytestconfig: pytest.Config) -> Iterator[SyncDHTClient]:
    """A connected client. Each test starts with an empty store, and its keys are deleted afterwards."""
    client = dht_cluster.client()
    yield client
    client.close()
    shared = _SHARED_CLUSTERS.get(pytestconfig)
    if shared is None or shared.owners:  # There will be no reset. An application may have overridden `dht_cluster`.
        with dht_cluster.client() as cleaner:  # The test may have closed its own client.
            cleaner.delete_many(list(cleaner.iterate_keys()))


@pytest.fixture(autouse=True)
def _dht_isolation(request: pytest.FixtureRequest) -> Iterator[None]:
    """Resets the cluster before a test. It is automatic because `dht_cluster` itself is set up only once."""
    shared = _SHARED_CLUSTERS.get(request.config)
    if shared is not None:
        shared.reset()
    yield
    shared = _SHARED_CLUSTERS.get(request.config)
    if shared is not None and not shared.fixtures.isdisjoint(request.fixturenames):
        shared.end_test()


@pytest.hookimpl(hookwrapper=True)
def pytest_fixture_setup(fixturedef: Any, request: pytest.FixtureRequest) -> Generator[None, object, None]:
    """Detects whether a fixture that outlives a test changes the cluster, for example by loading test data. If so, the
    cluster is not reset until that fixture ends."""
    shared = _SHARED_CLUSTERS.get(request.config)
    if request.scope == "function" or (shared is None and fixturedef.argname == "dht_cluster"):
        yield
        return
    _note_dynamic_dependency(fixturedef.argname, request)
    if shared is not None:
        shared.reset()
    before = None if shared is None else shared.inspect()
    yield
    if shared is None:  # The fixture may have started the cluster, through `getfixturevalue`.
        if (shared := _SHARED_CLUSTERS.get(request.config)) is None:
            return
        before = shared.initial, []
    shared.keep_current_clients_open()
    if shared.inspect() != before:
        shared.owners.add(fixturedef)
    request.addfinalizer(lambda: shared.end_fixture(fixturedef))


def _note_dynamic_dependency(name: str, request: pytest.FixtureRequest) -> None:
    """Records the fixture `name` as a user of the cluster if it asks for the cluster with `getfixturevalue`. pytest
    lists such a dependency only for the first test that uses the fixture."""
    get = request.getfixturevalue
    config = request.config

    def get_and_note(argname: str) -> Any:
        value = get(argname)
        shared = _SHARED_CLUSTERS.get(config)
        if shared is not None and argname in shared.fixtures:
            shared.fixtures.add(name)
        return value

    request.getfixturevalue = get_and_note  # type: ignore[method-assign]  # pytest has no hook for this.
