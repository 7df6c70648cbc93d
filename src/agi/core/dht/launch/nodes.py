"""The launcher's handle for starting and stopping its nodes.

with LaunchedNodes(find_places(order, 1), order) as nodes:
    asyncio.run(nodes.form(60.0))
    print(nodes.connect)
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Self

import msgspec

from agi.core.dht import system
from agi.core.dht.config import is_loopback
from agi.core.dht.errors import ConfigError, DHTError, NotReady
from agi.core.dht.launch import slurm
from agi.core.dht.launch.assignment import Groups
from agi.core.dht.launch.hosts import LaunchPlan
from agi.core.dht.launch.messages import TERMINATED, LaunchCommand, MemberPlace, Members, NodeFailed, node_id
from agi.core.dht.launch.signals import shielding_children
from agi.core.dht.launch.stored import StoredCluster, cluster_name
from agi.core.dht.launch.supervisor import STOP_S
from agi.core.dht.local import wait_ready
from agi.core.dht.runtime.decoders import json_decoder
from agi.core.dht.runtime.tasks import first_of
from agi.core.dht.security.authority import open_authority
from agi.core.dht.security.job_certificates import ADDRESSES, IDENTITY, JobDirectory, forget, set_plaintext_nodes
from agi.core.dht.types import parse_address

END_S = STOP_S + 5.0
"""How long the commands that started the nodes may take to exit."""
STOPPED_S = 5.0
POLL_S = 0.5
"""How often to check whether a command that starts nodes, such as `srun` or `ssh`, has exited without output."""
SIGNAL_WAIT_S = 2.0
ASK_AGAIN_S = 15.0
CONNECT_MAX = 256
"""The maximum number of node addresses in AGI_DHT_CONNECT. Every task connects to one of them first, so they
share that load."""
LINE_BYTES_MAX = 1 << 20


class ListedTwice(Exception):
    """The list of hosts has several names for one machine. No node has started.

    Attributes:
        aliases: the first name of the same machine, for each later one.
    """

    def __init__(self, aliases: dict[str, str]) -> None:
        super().__init__(", ".join(f"{alias} is {first}" for alias, first in aliases.items()))
        self.aliases = aliases


class Regroup(Exception):
    """The stored cluster needs other nodes on the hosts than the plan has. No node has started."""

    def __init__(self, groups: Groups) -> None:
        self.groups = groups


class LaunchedNodes:
    """The running nodes of one `agi-dht launch`. The constructor starts a supervisor process for each node.

    Attributes:
        cluster: the cluster's name.
        members: each node's host and address, ordered by node index. Empty until all addresses are known.
    """

    def __init__(self, places: LaunchPlan, order: LaunchCommand) -> None:
        self.members: list[MemberPlace] = []
        self._places = places
        self._has_started_nodes = self._has_job_ended = False
        self._unread = b""
        self._failed = set[int]()
        self._are_all_gone = False
        self._ask_at = math.inf
        self._logs = order.logs
        self._is_open = order.is_open
        stored = self._stored = StoredCluster(order.path)
        self.cluster = cluster_name(order, stored.name, places.job)
        self._is_regrouped = bool(order.groups)
        self._identity = f"{order.certs}/{IDENTITY}" if order.certs else None
        self._directory = JobDirectory(Path(order.certs)) if order.private else None
        if order.certs and not order.private:
            open_authority(Path(order.certs), self.cluster)
        self._read_fd, write_fd = os.pipe()
        self._starters: list[subprocess.Popen[bytes]] = []
        try:
            for command in places.commands:
                self._starters.append(_start(command, write_fd, places.environment))
            for starter, message in zip(self._starters, places.orders, strict=True):
                _send(starter, message)
            if order.private:  # Create the CA while the members are starting.
                open_authority(Path(order.certs), self.cluster)
        except BaseException:
            self.end()
            raise
        finally:
            os.close(write_fd)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.end()

    @property
    def connect(self) -> str:
        """The nodes' addresses as a comma-separated value for AGI_DHT_CONNECT. They alternate between hosts, so that
        the first few do not all fail together."""
        before: Counter[str] = Counter()
        turns = []
        for place in self.members:
            turns.append((before[place.host], place.rank, place.address))
            before[place.host] += 1
        return ",".join(address for _, _, address in sorted(turns)[:CONNECT_MAX])

    async def form(self, timeout_s: float) -> None:
        """Waits until all nodes are ready. Raises NotReady, ListedTwice, Regroup, or DHTError if a node exits."""
        deadline = time.monotonic() + timeout_s
        async with self._listening() as messages:
            self.members = await self._gather(messages, timeout_s)
            self._check_machines()
            self._check_addresses()
            self._check_stored_nodes()
            certificates = self._certificates()
            zones = self._stored.zones(self.members, self._places.zones)
            racks = self._stored.racks(self.members)
            self._has_started_nodes = True
            for starter in self._starters:
                _send(starter, Members(self.cluster, self.members, certificates, zones, racks))
            names = [place.node_id for place in self.members]
            remaining = max(0.0, deadline - time.monotonic())
            set_plaintext_nodes(self.connect if self._is_open else "")
            ready = wait_ready(self.connect.split(","), names, remaining, self._identity)
            await first_of(ready, self._next(messages))  # `_next` raises if a node exits.

    def _certificates(self) -> dict[str, str]:
        """Returns the certificate files to copy to each host, by name, including the list of node addresses by which
        clients find them. Empty unless the certificates were generated for this launch."""
        addresses = [place.address for place in self.members]
        forget(addresses)
        if self._directory is None:
            return {}
        self._directory.write({ADDRESSES: "\n".join(addresses)})
        self._directory.share()
        return self._directory.read()

    async def _gather(self, messages: asyncio.StreamReader, timeout_s: float) -> list[MemberPlace]:
        """Waits until every launched node has reported the address that it will listen on, and returns the reports
        ordered by node index. Raises NotReady on timeout."""
        found: dict[int, MemberPlace] = {}
        try:
            async with asyncio.timeout(timeout_s):
                while len(found) < self._places.count:
                    place = await self._next(messages)
                    found[place.rank] = place
        except TimeoutError:
            there = f"{len(found)} of {self._places.count} nodes were started {self._places.where}"
            seats = [command.seat for command in self._places.orders if command.seat is not None]
            heard = {place.host for place in found.values()}
            silent = ", ".join(dict.fromkeys(seat.host for seat in seats if seat.host not in heard))
            raise NotReady(f"after {timeout_s:g} s, {there}{silent and f'; no response from {silent}'}") from None
        return [found[rank] for rank in sorted(found)]

    async def ended(self) -> None:
        """Waits until all nodes have exited, or their job has ended."""
        while not (self.has_job_ended() or self._are_all_gone):  # noqa: ASYNC110  # Slurm must be polled too.
            await asyncio.sleep(POLL_S)

    def has_job_ended(self) -> bool:
        """Whether the nodes' Slurm job has ended. Slurm is asked only after it has signalled them."""
        for line in self._new_lines():
            if line == TERMINATED:  # If this process is in the job, its own signal comes first.
                self._ask_at = min(self._ask_at, time.monotonic() + SIGNAL_WAIT_S)
            with contextlib.suppress(msgspec.MsgspecError):  # The node writes to the same pipe.
                self._failed.add(json_decoder(NodeFailed)(line).rank)
        self._are_all_gone |= len(self._failed) == len(self.members)
        if time.monotonic() >= self._ask_at and not self._has_job_ended:
            self._has_job_ended = slurm.has_ended(self._places.environment)
            self._ask_at = time.monotonic() + ASK_AGAIN_S
        return self._has_job_ended

    def _new_lines(self) -> list[bytes]:
        with contextlib.suppress(BlockingIOError):
            os.set_blocking(self._read_fd, False)
            data = os.read(self._read_fd, 1 << 16)
            self._unread += data
            self._are_all_gone |= not data
        *lines, self._unread = self._unread[-LINE_BYTES_MAX:].split(b"\n")
        return lines

    def end(self) -> None:
        """Stops all nodes and waits for them to exit. If it is interrupted, it kills the commands that started them."""
        # Without nodes there is nothing to save, and the commands only need to pass on their last errors.
        end_s, stopped_s = (END_S, STOPPED_S) if self._has_started_nodes else (POLL_S, POLL_S)
        try:
            for starter in self._starters:
                assert starter.stdin is not None
                with contextlib.suppress(OSError):  # The starter may have exited already.
                    starter.stdin.close()
            if not self._all_ended(end_s):
                for starter in self._starters:
                    starter.terminate()  # `srun` then cancels its step.
                self._all_ended(stopped_s)
        finally:
            self._kill_starters()
            if self._read_fd >= 0:
                os.close(self._read_fd)
                self._read_fd = -1
                if self._directory is not None:
                    self._directory.close()

    def _kill_starters(self) -> None:
        """Kills whole process groups, because children such as ssh's ProxyCommand ignore SIGTERM too."""
        for starter in self._starters:
            if starter.poll() is None:
                with contextlib.suppress(OSError):  # It has just exited.
                    system.signal_group(starter.pid, signal.SIGKILL)
        self._all_ended(STOPPED_S)

    def _all_ended(self, within_s: float) -> bool:
        deadline = time.monotonic() + within_s
        with contextlib.suppress(subprocess.TimeoutExpired):
            for starter in self._starters:
                starter.wait(max(0.0, deadline - time.monotonic()))
        return all(starter.returncode is not None for starter in self._starters)

    @contextlib.asynccontextmanager
    async def _listening(self) -> AsyncIterator[asyncio.StreamReader]:
        """Yields a reader for the pipe that all the nodes' supervisor processes share as their stdout."""
        reader = asyncio.StreamReader(LINE_BYTES_MAX)
        pipe = os.fdopen(os.dup(self._read_fd), "rb")
        loop = asyncio.get_running_loop()
        transport, _ = await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), pipe)
        try:
            yield reader
        finally:
            transport.close()

    async def _next(self, messages: asyncio.StreamReader) -> MemberPlace:
        """Waits for the next launched node to report the address that it will listen on. Raises DHTError if a node, or
        the command that starts it, has exited."""
        while True:
            try:
                async with asyncio.timeout(POLL_S):
                    line = await messages.readline()
            except TimeoutError:
                for command, starter in zip(self._places.commands, self._starters, strict=True):
                    if starter.poll() is not None:
                        raise DHTError(
                            f"the command that starts the nodes exited with code {starter.returncode}: "
                            f"{system.quote(*command)}"
                        ) from None
                continue
            if not line:
                raise DHTError(f"no node is running {self._places.where}; the errors above say why")
            try:
                message = json_decoder(MemberPlace | NodeFailed)(line)
            except msgspec.MsgspecError:  # A node's startup message, or output from a site's prolog scripts.
                if line.strip() == TERMINATED:
                    self._ask_at = time.monotonic()
                elif line.strip() and not line.startswith(b"{"):
                    sys.stderr.write(line.decode(errors="replace"))
                continue
            if isinstance(message, MemberPlace):
                return message
            why = f"{self._logs}/{node_id(message.rank)}.log says why" if self._logs else "see its error above"
            kind = ConfigError if message.code == ConfigError.exit_code else DHTError
            raise kind(f"the node on {message.host} exited with code {message.code}: {why}")

    def _check_machines(self) -> None:
        """Raises ListedTwice. Only the members can tell, because DNS knows neither ssh's aliases nor which addresses
        share a machine. Slurm's hosts are taken as they are."""
        if self._places.orders[0].seat is None:
            return
        names: dict[str, str] = {}
        firsts = {each.host: names.setdefault(each.machine or each.host, each.host) for each in self.members}
        aliases = {host: first for host, first in firsts.items() if host != first}
        if aliases:
            raise ListedTwice(aliases)

    def _check_stored_nodes(self) -> None:
        """Raises Regroup, FolderMismatch. Only the members can tell which directories their hosts see."""
        stored = self._stored
        if not self._is_regrouped and (groups := stored.regrouped(self.members)):
            raise Regroup(groups)
        for warning in stored.check_members([each.rank for each in self.members]), stored.check_hosts(self.members):
            if warning:
                sys.stderr.write(f"{warning}\n")

    def _check_addresses(self) -> None:
        """Raises ConfigError if a host in a multi-host launch found only a loopback address."""
        alone = next((each for each in self.members if is_loopback(parse_address(each.address)[0])), None)
        if alone is not None and (self._places.omits_hosts or len({each.host for each in self.members}) > 1):
            where = (
                f"{alone.host} found only the address {parse_address(alone.address)[0]}, which other hosts cannot reach"
            )
            raise ConfigError(f"{where}: choose an interface or network with --network")


def _start(command: list[str], stdout: int, environment: dict[str, str]) -> subprocess.Popen[bytes]:
    """Runs a command that starts nodes. Raises ConfigError.

    The command runs in its own session, because Ctrl-C would make `srun` kill the nodes. It ignores a batch system's
    signals, which would make `ssh` exit.
    """
    try:
        with shielding_children():
            return subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=stdout, env=environment, start_new_session=True
            )
    except OSError as error:
        raise ConfigError(f"cannot run {command[0]} to start the nodes: {error.strerror}") from None


def _send(starter: subprocess.Popen[bytes], message: msgspec.Struct) -> None:
    """Writes a JSON message to the stdin of a command that starts nodes, such as `ssh` or `srun`, which passes it on to
    each node's supervisor process."""
    assert starter.stdin is not None
    with contextlib.suppress(BrokenPipeError):  # The member has exited; `_next` raises the reason.
        starter.stdin.write(msgspec.json.encode(message) + b"\n")
        starter.stdin.flush()
