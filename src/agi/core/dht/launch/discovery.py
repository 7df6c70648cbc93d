"""Lets other jobs discover a launched cluster through a small file that exists while the launch runs.

`--name lab` puts the file in the user's home directory, which most sites share between hosts. `--path DIR` puts it
next to the data.
"""

from __future__ import annotations

import contextlib
import re
import socket
import sys
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Self

import msgspec

from agi.core.dht import system
from agi.core.dht.client import SyncDHTClient
from agi.core.dht.errors import (
    ConfigError,
    DHTError,
    FolderUnusable,
    HelloRefused,
    IdentityRefused,
    InvalidAddress,
    NotReady,
    ProtocolMismatch,
)
from agi.core.dht.launch.signals import shielding_children
from agi.core.dht.local_mode.lock_files import starting
from agi.core.dht.runtime.decoders import json_decoder
from agi.core.dht.runtime.nfs import refresh_directory
from agi.core.dht.security.files import write_file
from agi.core.dht.security.identity import identity_of
from agi.core.dht.security.job_certificates import identity_for, make_shared_home, set_plaintext_nodes
from agi.core.dht.storage.files import make_data_directory, share
from agi.core.dht.storage.host_lease import HostLease, dead_host_advice
from agi.core.dht.types import parse_address

PROBE_TIMEOUT_S = 3.0
"""The timeout of one attempt to reach a cluster that an earlier `agi-dht launch` advertised in a file."""
BESIDE_DATA = "launch.json"
DATA_LOCK = ".launch.lock"
"""Locked in the data directory until the launch has written its notice there."""
STORAGE_OPTIONS = {f"--set storage.{name}" for name in ("backend", "path", "redis_url", "key_file", "wal_sync")}
"""The options that decide where the data is kept, and how safely."""
SECURITY_OPTIONS = {"--certs", "--set security.certs"}


class Notice(msgspec.Struct):
    """The content of the file in which `agi-dht launch` advertises its running cluster, so that other jobs can connect.

    Attributes:
        connect: the nodes' addresses, as a value for AGI_DHT_CONNECT.
        identity: the path of the client certificate, as a value for AGI_DHT_IDENTITY. Empty if clients find it by the
            cluster's address, or need none.
        where: a human-readable description of the job and its host.
        cluster: the cluster's name, because another cluster may have its addresses later.
        path: the data directory when the launch started, or an empty string for in-memory storage.
        options: the launch's options that shape the cluster, with their values. Versions up to 0.8.0 recorded none.
        is_open: whether the nodes are known to use no certificates.
    """

    connect: str
    identity: str
    where: str
    cluster: str = ""
    path: str = ""
    options: dict[str, str] | None = None
    is_open: bool = False

    def job_identity(self) -> str:
        """Returns the path of the client certificate that the launch created for its own programs, or an empty string.
        The path is valid on this host. The user's AGI_DHT_IDENTITY is ignored, because it may be meant for another
        cluster."""
        return identity_for(self.connect.split(","), {})


class LaunchClaim:
    """Reserves a cluster name and a data directory for one `agi-dht launch`, so that two launches never start clusters
    with the same name or data.

    Attributes:
        found: how to connect to a running cluster that already has this name and should be reused, or None.
    """

    def __init__(self, name: str | None, data: str, wait_s: float) -> None:
        """Looks for a running cluster with this name, and sets `found`. If there is none, holds the locks on the name
        and the data directory for this launch.

        Raises ConfigError if the name is unusable or another launch is using the data directory, and NotReady if such a
        launch's nodes do not respond within `wait_s`.
        """
        self.found: Notice | None = None
        self._name = name
        self._data = data
        self._files = [Path(data, BESIDE_DATA)] if data else []
        self._published: Notice | None = None
        with contextlib.ExitStack() as self._lock:
            if name is not None:
                file = _discovery_file(name)
                self._lock.enter_context(_forming(f"named {name}", file.with_suffix(".lock"), wait_s))
                if (notice := _read(file)) is not None:
                    if _is_running(notice, file, wait_s):
                        self.found = notice
                        return
                    sys.stderr.write(f"the cluster {name} that ran {notice.where} is unreachable; starting another\n")
                self._files.append(file)
            if data:
                with contextlib.suppress(OSError):  # The nodes report an unusable directory.
                    if was_open := make_data_directory(Path(data)):
                        sys.stderr.write(f"{was_open}\n")
                    self._lock.enter_context(_forming(f"on {data}", Path(data, DATA_LOCK), wait_s))
            holder = _notice_in_data_directory(data) if data else None
            if holder is not None and _is_running(holder, self._files[0], wait_s):
                raise ConfigError(
                    f"{data} is in use {holder.where}. Connect to its cluster with "
                    f"AGI_DHT_CONNECT={system.quote(holder.connect)}"
                )
            self._lock = self._lock.pop_all()

    def check_reuse(self, options: Mapping[str, str]) -> list[str]:
        """Checks whether this launch may reuse the running cluster in `found`. Returns the names of the `options` that
        the cluster is not known to share.

        Raises ConfigError if the cluster stores its data elsewhere than this launch asks, or with less protection.
        """
        found = self.found
        assert found is not None
        differing = [name for name, value in options.items() if (found.options or {}).get(name) != value]
        essential = [
            name for name in differing if name in STORAGE_OPTIONS or (found.is_open and name in SECURITY_OPTIONS)
        ]
        # A directory on the hosts' own disks has its notice only on the first job's host.
        if self._data and self._data != found.path and _notice_in_data_directory(self._data) != found:
            unmet = f"--path {system.quote(self._data)}"
            actual = f"with --path {system.quote(found.path)}" if found.path else "without that --path"
        elif essential and found.options is not None:
            unmet = ", ".join(essential)  # A value may hold a password.
            actual = "with other options"
        else:
            return differing
        raise ConfigError(
            f"{unmet} cannot be honoured, because the cluster {self._name} is already running {found.where}, and was "
            f"started {actual}. Give all jobs the same options, or use another --name"
        )

    def publish(self, notice: Notice) -> None:
        """Writes the files that tell other jobs how to connect to the newly formed cluster, and releases the locks on
        its name and data directory. Raises ConfigError."""
        self._published = notice
        for file in self._files:
            try:
                write_file(file, msgspec.json.encode(notice), 0o600, lasting=False)
            except OSError as error:
                raise ConfigError(f"cannot write {file}: {error.strerror or error}") from None
        self._lock.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._lock.close()
        for file in self._files if self._published is not None else ():
            with contextlib.suppress(OSError):
                if file.read_bytes() == msgspec.json.encode(self._published):  # A later launch may have replaced it.
                    file.unlink()


@contextlib.contextmanager
def _forming(which: str, lock: Path, wait_s: float) -> Iterator[None]:
    """Keeps other launches waiting while this one forms its cluster. Where file locks bind only one host, a lease keeps
    out the others. Raises ConfigError, OSError."""
    until = time.monotonic() + wait_s
    problem = f"another launch {which} has not formed its cluster within {wait_s:g} s"
    with starting(str(lock.parent), wait_s, lock.name) as is_locked:
        if not is_locked:
            raise ConfigError(f"{problem}. {dead_host_advice(lock)}")
        leases = lock.with_suffix(".leases")
        leases.mkdir(exist_ok=True)
        share(lock.parent, leases)
        lease = None
        while lease is None:
            try:
                with shielding_children():  # The lease's thread must take none of the launch's signals.
                    lease = HostLease(leases)
            except FolderUnusable:
                if time.monotonic() >= until:
                    raise ConfigError(problem) from None
        try:
            lease.delete_earlier()
            yield
        finally:
            lease.release()


def _discovery_file(name: str) -> Path:
    if not re.fullmatch(r"\w[\w.-]{0,63}", name, re.ASCII):
        raise ConfigError(f"--name must be 1 to 64 letters, digits, dots, hyphens or underscores; got {name!r}")
    try:
        directory = make_shared_home() / "named"
        directory.mkdir(mode=0o700, exist_ok=True)
    except (OSError, RuntimeError) as error:
        advice = "pass AGI_DHT_CONNECT to other jobs instead"
        raise ConfigError(f"--name requires a writable home directory: {error}; {advice}") from None
    return directory / f"{name}.json"


def _read(file: Path) -> Notice | None:
    refresh_directory(file.parent)
    try:
        return json_decoder(Notice)(file.read_bytes())
    except (OSError, msgspec.MsgspecError):
        return None


def _notice_in_data_directory(data: str) -> Notice | None:
    """Returns the notice in a data directory, unless it was merely copied there with the rest of another directory."""
    notice = _read(Path(data, BESIDE_DATA))
    with contextlib.suppress(OSError):
        if notice and notice.path and _read(Path(notice.path, BESIDE_DATA)) == notice:
            return notice if Path(notice.path).samefile(data) else None
    return notice


def _is_running(notice: Notice, file: Path, wait_s: float) -> bool:
    """Returns whether the cluster that an earlier launch's notice advertises is still running. It is gone only if
    nothing listens at its addresses, or if something else does. Raises NotReady if that is still unclear after
    `wait_s`."""
    until = time.monotonic() + wait_s
    set_plaintext_nodes(notice.connect if notice.is_open else "")
    while True:
        identity = notice.identity or notice.job_identity()
        client = SyncDHTClient(identity=identity or None)
        try:
            client.connect(notice.connect, timeout=PROBE_TIMEOUT_S)
            return not (notice.cluster and _is_other_cluster(client, notice.cluster))
        except (HelloRefused, InvalidAddress, ProtocolMismatch):
            return False
        except DHTError as error:
            # The cluster itself refuses a client that lacks its certificate.
            if isinstance(error, IdentityRefused) and (notice.is_open or _is_valid_identity(identity)):
                return False
            if not any(map(_is_listening, notice.connect.split(","))):
                return False
            if isinstance(error, ConfigError | IdentityRefused) or time.monotonic() >= until:
                raise NotReady(
                    f"the cluster that was started {notice.where} cannot be used: {error}. If that job has ended, "
                    f"delete {file}"
                ) from error
        finally:
            client.close()


def _is_valid_identity(identity: str) -> bool:
    try:
        return bool(identity and identity_of(identity))
    except DHTError:
        return False


def _is_listening(address: str) -> bool:
    """Whether an address accepts TCP connections. The kernel accepts them even if the process is too busy to answer."""
    try:
        socket.create_connection(parse_address(address), PROBE_TIMEOUT_S).close()
    except OSError:
        return False
    return True


def _is_other_cluster(client: SyncDHTClient, cluster: str) -> bool:
    try:
        return bool(client.topology()["cluster"] != cluster)
    except DHTError:  # The nodes are busy, which does not make the notice stale.
        return False
