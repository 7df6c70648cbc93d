"""Finds the address of this host on a given network."""

from __future__ import annotations

import contextlib
import ipaddress
import re
import socket

from agi.core.dht import system
from agi.core.dht.errors import ConfigError

INTERFACE = re.compile(r"[^\s/]{1,15}")


def check_network(network: str) -> None:
    """Raises ConfigError unless the value is a valid interface name or network."""
    if _network(network) is None and not INTERFACE.fullmatch(network):
        raise ConfigError(
            f"--network must be an interface such as ib0, or a network such as 10.1.0.0/16; got {network!r}"
        )


def address_on(network: str) -> str:
    """Returns this host's address on an interface or network. Raises ConfigError, listing the host's addresses."""
    found = system.interface_addresses()
    wanted = _network(network)
    for interface, address in found:
        if interface == network or (wanted is not None and ipaddress.ip_address(address) in wanted):
            return address
    there = ", ".join(f"{interface} {address}" for interface, address in found)
    raise ConfigError(f"--network {network}: {socket.gethostname()} has no such address; it has {there or 'none'}")


def address_towards(host: str) -> str:
    """Returns the source address of the route to `host`, or "" if there is no route. Sends no packets."""
    with contextlib.suppress(OSError, UnicodeError):  # UnicodeError means an invalid host name.
        for family, kind, _, _, address in socket.getaddrinfo(host, 9, type=socket.SOCK_DGRAM):
            with contextlib.suppress(OSError), socket.socket(family, kind) as probe:
                probe.connect(address)
                return str(probe.getsockname()[0])
    return ""


def _network(text: str) -> ipaddress.IPv4Network | ipaddress.IPv6Network | None:
    try:
        return ipaddress.ip_network(text, strict=False)
    except ValueError:
        return None
