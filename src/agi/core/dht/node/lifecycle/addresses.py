"""Determines a node's listen addresses and its advertised address.

If a node is given only its peers, it asks the kernel which source address routes to them, without sending a packet.
That requires resolving the peers' names, so a node that starts before DNS is available waits for it.

The node advertises an IP address, because other nodes may be unable to resolve its host name. An address change costs
only one epoch.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket

import structlog

from agi.core.dht import system
from agi.core.dht.config import Config, is_loopback
from agi.core.dht.errors import ConfigError, ConnectFailed
from agi.core.dht.runtime.tasks import all_of
from agi.core.dht.transport.resolver import Resolver
from agi.core.dht.transport.sockets import EVERYWHERE
from agi.core.dht.types import format_address, parse_address

_log = structlog.get_logger("agi.core.dht.node.lifecycle.addresses")

LOOPBACK = "127.0.0.1"
HOST_TIMEOUT_S = 30.0
RETRY_S = 0.5
RESOLVE_WAIT_S = 10.0
"""How long a node waits for a peer's name to resolve before falling back to the address of its own host name. If nodes
start sequentially, the peers' names may not exist until this node is serving."""
LOG_INTERVAL_S = 10.0


async def listen_hosts(config: Config) -> list[str]:
    """Returns the IP addresses to listen on, as far as they follow from the configuration without a DNS lookup of the
    peers. Raises ConnectFailed, ConfigError."""
    host = config.network.host
    if config.listens_anywhere:
        return list(EVERYWHERE)
    if config.listens_towards_peers:
        await _check_own_name_as_peer(config)
        return [LOOPBACK]
    try:
        found = await _look_up(Resolver(), host, HOST_TIMEOUT_S)
    except ConnectFailed as error:
        raise ConnectFailed(f"cannot listen: {error}; set dht.network.host to an address of this machine") from error
    if _is_own_name(host) and all(map(is_loopback, found)):
        raise _unreachable(config, config.typed("dht.network.host"), host, found[0])
    return found


async def _check_own_name_as_peer(config: Config) -> None:
    """Raises ConfigError if the node that all others list would form a cluster of its own, on loopback."""
    if len(config.cluster.bootstrap_nodes) != 1 or config.cluster.expected_nodes == 1 or config.node.advertise:
        return
    host, port = parse_address(config.cluster.bootstrap_nodes[0])
    if port == config.network.port and _is_own_name(host):
        found = await _own_host_addresses(Resolver())
        if found and all(map(is_loopback, found)):
            raise _unreachable(config, "the only peer", host, found[0])


def _unreachable(config: Config, what: str, name: str, loopback: str) -> ConfigError:
    reachable = [address for _, address in system.interface_addresses() if not is_loopback(address)]
    return ConfigError(
        f"{what} is {name}, which resolves only to {loopback} here, so no other host could connect. Set "
        f"{config.typed('dht.network.host')} to this machine's address ({' or '.join(reachable) or 'none was found'}), "
        f"or replace {name} with localhost everywhere to serve only this machine"
    )


def _is_own_name(host: str) -> bool:
    """Whether `host` is the short or the full name of this machine, other than `localhost`."""
    short = host.partition(".")[0].lower()
    return not is_loopback(host) and short != "localhost" and short == socket.gethostname().partition(".")[0].lower()


async def addresses_for_peers(config: Config) -> list[str]:
    """Returns `own_addresses`, followed by the loopback addresses of this machine's name.

    Debian maps a host's own name to 127.0.1.1. Its own clients must still reach the node by the name that others use.
    """
    found, named = await asyncio.gather(own_addresses(config), _own_host_addresses(Resolver()))
    return list(dict.fromkeys([*found, *(address for address in named if address.startswith("127."))]))


async def own_addresses(config: Config) -> list[str]:
    """Returns the local addresses that route to the peers, waiting until there is one.

    The first is the one to advertise. It is a loopback address only if all peers are on this machine.
    """
    names = Resolver()
    loop = asyncio.get_running_loop()
    started = loop.time()
    logged_at = float("-inf")
    said = ""
    peers = dict.fromkeys(parse_address(peer)[0] for peer in config.remote_peers)

    while True:
        answers = await all_of(_source_address(names, peer) for peer in peers)
        found = dict.fromkeys(answer for answer in answers if isinstance(answer, str))
        missing = "; ".join(str(answer) for answer in answers if isinstance(answer, ConnectFailed))
        if not missing or any(not is_loopback(address) for address in found):
            return sorted(found, key=is_loopback)

        if loop.time() - started > RESOLVE_WAIT_S:
            own = next((address for address in await _own_host_addresses(names) if not is_loopback(address)), "")
            if own:
                _log.warning("address_guessed", address=own, reason=missing)
                return [own]

        if missing != said or loop.time() - logged_at > LOG_INTERVAL_S:
            said = missing
            logged_at = loop.time()
            _log.warning("waiting_for_address", reason=missing, advice="correct the name in --peers if it is wrong")
        await asyncio.sleep(RETRY_S)


async def name_of(address: str) -> str:
    """Returns this machine's host name if it resolves to `address`, otherwise the address. The result is used in a new
    node's id.

    The check keeps ids unique: several machines may be called `localhost` or `ubuntu`, but such a name does not resolve
    to the address at which the peers reach them.
    """
    return socket.gethostname() if address in await _own_host_addresses(Resolver()) else address


async def is_here(host: str) -> bool:
    """Whether `host` refers to this machine and no other."""
    try:
        addresses = await _look_up(Resolver(), host)
    except ConnectFailed:
        return False
    return all(not is_loopback(address) and _can_bind(address) for address in addresses)


def _can_bind(address: str) -> bool:
    """Returns whether an IP address belongs to this machine, by binding a socket to it. Always False if the system lets
    sockets bind to foreign addresses, as load balancers do."""
    family, foreign = (socket.AF_INET6, "2001:db8::1") if ":" in address else (socket.AF_INET, "192.0.2.1")
    bound = []
    for host in (address, foreign):
        with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.bind((host, 0))
            bound.append(host)
    return bound == [address]


async def _own_host_addresses(names: Resolver) -> list[str]:
    try:
        return await _look_up(names, socket.gethostname())
    except ConnectFailed:
        return []


async def _source_address(names: Resolver, host: str) -> str | ConnectFailed:
    """Returns the source address that this machine would use to reach `host`, or the error that prevents it."""
    try:
        addresses = await _look_up(names, host)
    except ConnectFailed as error:
        return error
    reason = "no route to host"
    for address in addresses:
        if is_loopback(address):
            return address  # The peer is on this machine, and other local nodes use the same address.
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM) as probe:
            try:
                probe.connect((address, 9))  # Connecting a UDP socket sends nothing.
            except OSError as error:
                reason = error.strerror or str(error)
            else:
                return str(probe.getsockname()[0])
    return ConnectFailed(f"{host}: {reason}")


async def _look_up(names: Resolver, host: str, timeout_s: float = 2.0) -> list[str]:
    """Resolves a host, with IPv4 first because IPv6 addresses may be temporary. Raises ConnectFailed."""
    found = await names.resolve(format_address(host, 1), timeout_s)  # The port does not matter.
    return sorted((parse_address(address)[0] for address in found), key=lambda address: ":" in address)
