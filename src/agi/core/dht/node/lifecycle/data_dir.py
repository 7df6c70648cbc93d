"""Finds and checks a node's data directory before the node opens it.

A node without an explicit id names its default data directory after its host and port. If that directory is empty, the
node checks the sibling directories for the same port. It adopts one that was last used under the current host name, or
whose last advertised address belongs to this machine only. Any other case is ambiguous, because in an NFS home
directory the data may be another host's. The node then refuses to start, since an empty cluster next to the data would
look like data loss.
"""

from __future__ import annotations

import asyncio
import contextlib
import glob
import os
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

import structlog

from agi.core.dht import system
from agi.core.dht.config import Config, path_name
from agi.core.dht.errors import FolderMismatch, StorageError
from agi.core.dht.node.lifecycle.addresses import is_here
from agi.core.dht.replica.identity import LastPlace, Ledger, last_place
from agi.core.dht.storage.base import RecordStore
from agi.core.dht.storage.dir_lock import in_use
from agi.core.dht.storage.directory_kinds import Purpose, check_directory, has_store
from agi.core.dht.storage.redis.namespaces import other_namespaces
from agi.core.dht.types import parse_address

_log = structlog.get_logger("agi.core.dht.node.lifecycle.data_dir")

NODE_ID = "{node_id}"
POLL_INTERVAL_S = 0.2


async def check_before_start(config: Config, directory: Path, address: str) -> None:
    """Raises FolderUnusable or FolderMismatch if the node must not start on this directory. Changes no data, and leaves
    the directory's local-mode node running."""
    check_directory(directory, Purpose.NODE)
    if not has_store(directory):
        return
    from agi.core.dht.storage.rocksdb.meta import StoredMetadata  # Other backends do not need RocksDB.

    try:
        ledger = Ledger(await asyncio.to_thread(StoredMetadata, directory))
    except StorageError:  # Another process is changing the store, or opening it will report the error.
        return
    await ledger.check(config.node.id or await ledger.owner(), config, address)


class _Candidate(NamedTuple):
    """The data of a node that used the same port.

    Attributes:
        name: the value of `{node_id}` for that data.
        place: the data directory, or the key prefix on the Redis server.
    """

    name: str
    place: str
    last: LastPlace
    in_use: bool


async def find_data(config: Config, *, warn: bool = True) -> Config:
    """Returns the configuration, pointed at this node's existing data if the host was renamed.

    With `warn`, a rename is logged. Raises FolderMismatch if the node would start empty next to data that may be its
    own.
    """
    if config.node.id or config.cluster.replaces or not config.network.port:
        return config

    if config.storage.backend == "redis":
        others = await _others_on_server(config)
    elif config.storage.backend == "rocksdb" and NODE_ID in config.storage.path:
        others = await asyncio.to_thread(_other_member_directories, config)
    else:
        return config

    own = [other for other in others if other.last.host == config.store_name()]
    own = own or [other for other in others if config.finds_address and await _is_own(config, other)]
    if len(own) == 1:
        if warn:
            _log.warning("host_has_another_name", data=own[0].place, instead_of=config.store_name())
        return replace(config, kept_name=own[0].name)

    doubtful = own or [other for other in others if not other.in_use]
    if not doubtful:
        return config

    _, place, last, _ = doubtful[0]
    found = f"{place} next to it has the data of {last.node_id or 'a node'}, which used port {config.network.port} too"
    if config.storage.backend == "redis":
        named = _keys(config, config.store_name())
        ways = f"rename these keys to {named}:*. If this node is new, give it a --node-id"
    else:
        named = str(config.storage_path())
        ways = (
            f"start it once with --path {system.quote(place)}. "
            f"If this node is new, start it once with --path {system.quote(named)}"
        )
    raise FolderMismatch(f"{named} holds no data, but {found}. If that was this node under another name, {ways}")


def _other_member_directories(config: Config) -> list[_Candidate]:
    """Returns the directories of cluster members that used this port, unless this node's own directory has data."""
    if has_store(config.storage_path()):
        return []
    from agi.core.dht.storage.rocksdb.meta import read_meta  # Other backends do not need RocksDB.

    before, _, after = config.storage.path.partition(NODE_ID)
    before = os.path.expanduser(before)  # noqa: PTH111  # Path's raises for an unknown user
    found = []
    pattern = f"{glob.escape(before)}*_{config.network.port}"
    for path in sorted(glob.glob(pattern)):  # noqa: PTH207  # `before` may end mid-name
        name = path[len(before) :]
        directory = Path(f"{path}{after.replace(NODE_ID, name)}").absolute()
        if not has_store(directory):
            continue
        try:
            last = last_place(partial(read_meta, directory))
        except StorageError:
            last = LastPlace()  # Another node may be creating it. If not, an operator must check.
        if last is not None:
            found.append(_Candidate(name, str(directory), last, in_use(directory)))
    return found


async def _others_on_server(config: Config) -> list[_Candidate]:
    """Returns the namespaces on the Redis server in which cluster members used this port. It is the Redis backend's
    counterpart of `_other_member_directories`."""
    found = []
    prefix = _keys(config, "")
    for name, read, used in await other_namespaces(
        config.storage.redis_url, prefix, config.store_name(), f":{config.network.port}"
    ):
        if (last := last_place(read)) is not None:
            found.append(_Candidate(name, f"{prefix}{name}:*", last, used))
    return found


def _keys(config: Config, name: str) -> str:
    return f"{config.cluster.name}:{name}"


async def _is_own(config: Config, other: _Candidate) -> bool:
    """Whether only this host can have written that data.

    The address may once have been another host's, so data named after a peer counts only if that name resolves to this
    machine.
    """
    if not other.last.address or not await is_here(parse_address(other.last.address)[0]):
        return False
    peers = (peer for peer in config.cluster.bootstrap_nodes if path_name(peer) == path_name(other.name))
    return all([await is_here(parse_address(peer)[0]) for peer in peers])


async def keep_host(config: Config, store: RecordStore, port: int) -> None:
    """Records the current host name in the node's data, for the next `find_data`."""
    if not config.node.id:
        with contextlib.suppress(StorageError):  # The address may identify the data too.
            await Ledger(store).keep_host(replace(config, kept_name="").store_name(port))


async def wait_until_unlocked(directory: Path, wait_s: float) -> None:
    """Waits up to `wait_s` for another process to release the data directory. After that, opening it fails."""
    loop = asyncio.get_running_loop()
    until = loop.time() + wait_s
    said = False
    while loop.time() < until and await asyncio.to_thread(in_use, directory):
        if not said:
            _log.warning("waiting_for_data_folder", data_folder=str(directory), reason="another process has it open")
            said = True
        await asyncio.sleep(POLL_INTERVAL_S)
