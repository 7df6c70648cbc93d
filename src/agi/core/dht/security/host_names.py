"""The names and addresses by which clients may know this host, for its node's certificate."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Iterable, Iterator
from ipaddress import ip_address

from agi.core.dht import system
from agi.core.dht.runtime.native_threads import start_native_thread
from agi.core.dht.security.dns_and_env_names import is_dns_name

LOOPBACK = ("localhost", "127.0.0.1", "::1")
ADDRESSES_MAX = 64
"""Keeps the certificate small on a host with thousands of addresses, as kube-proxy creates."""


class HostNames:
    """Collects the names in a thread, because a name server may take minutes to answer.

    Attributes:
        known: the names that need no lookup, beginning with the given ones.
    """

    def __init__(self, given: Iterable[str]) -> None:
        self._name = socket.gethostname()
        self._addresses = _interface_addresses()
        own = filter(is_dns_name, (self._name, _short(self._name)))
        self.known = list(dict.fromkeys([*given, *own, *LOOPBACK, *self._addresses]))
        self._found: list[str] = []
        self._is_done = False
        self._was_done = False
        try:
            start_native_thread(self._look_up)
        except RuntimeError:
            self._is_done = True

    def __iter__(self) -> Iterator[str]:
        """Yields the names that have been found so far."""
        self._was_done = self._is_done
        return iter(dict.fromkeys([*self.known, *self._found]))

    def may_grow(self) -> bool:
        """Whether the next iteration may yield more names than the last."""
        return not self._was_done

    def _look_up(self) -> None:
        try:
            with contextlib.suppress(OSError, UnicodeError):
                for *_, full_name, (address, *_) in socket.getaddrinfo(self._name, None, flags=socket.AI_CANONNAME):
                    self._found += filter(is_dns_name, [full_name])
                    if "%" not in str(address):
                        self._found.append(str(address))
            for address in dict.fromkeys(filter(_is_address, [*self._found, *self._addresses])):
                with contextlib.suppress(OSError, UnicodeError):
                    name, aliases, _ = socket.gethostbyaddr(address)
                    self._found += filter(self._is_own, [name, *aliases])
        finally:
            self._is_done = True

    def _is_own(self, name: str) -> bool:
        """Whether a name is a form of the host's name, because a reverse lookup may return any name."""
        return is_dns_name(name) and _short(name).lower() == _short(self._name).lower()


def is_this_host(host: str) -> bool:
    """Whether a name or address is this host's, as far as that is known without a lookup."""
    name = socket.gethostname()
    with contextlib.suppress(ValueError):
        return ip_address(host).is_loopback or host in _interface_addresses()
    return host.lower() == "localhost" or _short(name).lower() == _short(host).lower()


def _short(name: str) -> str:
    return name.partition(".")[0]


def _is_address(host: str) -> bool:
    with contextlib.suppress(ValueError):
        return ip_address(host) is not None
    return False


def _interface_addresses() -> list[str]:
    with contextlib.suppress(OSError):  # A sandbox may hide them.
        return [address for _, address in system.interface_addresses()][:ADDRESSES_MAX]
    return []
