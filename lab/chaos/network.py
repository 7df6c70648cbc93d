"""A network that belongs to one run: a bridge, and a namespace with its own address for each node.

The run first moves into its own network and mount namespaces with `unshare` (`enter`). The bridge, the names of the
nodes' namespaces under a private /run, and all mounts exist only there. The machine's network does not change, and the
kernel removes everything when the last process of the run ends, however it ends. Root is not needed where the kernel
lets users make namespaces.

    clients 10.77.0.1 --- bridge --- n0 10.77.0.2
                              +----- n1 10.77.0.3 ...

A link is cut at its receiver, which drops the packets of that sender. One direction can therefore be cut alone, and a
TCP connection notices only silence.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
import sys
from collections import Counter
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NoReturn

from agi.core.dht.errors import ConfigError, DHTError

CLIENTS = "clients"
SUBNET = "10.77.0"
NODES_MAX = 200
TOOLS = {
    "unshare": "util-linux",
    "nsenter": "util-linux",
    "setpriv": "util-linux",
    "mount": "mount",
    "umount": "mount",
    "ip": "iproute2",
    "iptables": "iptables",
    "iptables-restore": "iptables",
}
"""The programs that a run needs, and the Debian package of each."""
TRIAL = """
mount -t tmpfs tmpfs /run
mount -t tmpfs tmpfs /dev/shm
ip netns add trial
ip link add bridge0 type bridge
ip link add trial0 type veth peer name eth0 netns trial
printf '*filter\\n-A INPUT -s 10.77.0.9 -j DROP\\nCOMMIT\\n' | nsenter --net=/run/netns/trial iptables-restore --noflush
"""
TRIAL_TIMEOUT_S = 30.0

Cut = tuple[str, str]
"""(receiver, sender): the receiver drops the packets of the sender."""


def unshare() -> list[str]:
    """Returns the command prefix that runs a command in new namespaces."""
    users = [] if os.geteuid() == 0 else ["--user", "--map-root-user"]
    return ["unshare", *users, "--net", "--mount", "--propagation", "private"]


def add_sbin() -> None:
    """Adds the sbin directories to PATH, because not every user has them."""
    os.environ["PATH"] = os.pathsep.join([os.environ.get("PATH", ""), "/usr/sbin", "/sbin"])


def obstacle() -> str:
    """Returns why the network cannot be created here, or "" if it can."""
    add_sbin()
    absent = [tool for tool in TOOLS if shutil.which(tool) is None]
    if absent:
        packages = " ".join(sorted({TOOLS[tool] for tool in absent}))
        return f"{', '.join(absent)} not found (apt-get install {packages})"
    try:
        tried = subprocess.run(
            [*unshare(), "sh", "-ec", TRIAL], capture_output=True, text=True, timeout=TRIAL_TIMEOUT_S, check=False
        )
    except subprocess.TimeoutExpired:
        return f"making namespaces took longer than {TRIAL_TIMEOUT_S:g} s"
    if tried.returncode:
        said = tried.stderr.strip().splitlines() or ["no reason was given"]
        return f"namespaces cannot be made here{'' if os.geteuid() == 0 else ' without root'}: {said[-1]}"
    return ""


def namespace() -> str:
    """The network namespace of this process."""
    return str(Path("/proc/self/ns/net").readlink())


def enter(arguments: Sequence[str], module: str = "lab.chaos") -> NoReturn:
    """Re-executes this program in new namespaces, and passes it the id of the original network namespace."""
    command = [*unshare(), sys.executable, "-m", module, *arguments, "--came-from", namespace()]
    os.execvp(command[0], command)


class Network:
    """The bridge, the namespaces of the nodes, and the links that are cut.

    Args:
        came_from: the namespace that the run left. Raises ConfigError if this is still the same one, since the
            machine's own network must not change.
    """

    def __init__(self, came_from: str) -> None:
        if namespace() == came_from:
            raise ConfigError("this is not a namespace of the run's own; leave out --came-from")
        self._addresses = {CLIENTS: f"{SUBNET}.1"}
        self._cuts: Counter[Cut] = Counter()
        self._changing = asyncio.Lock()

    async def open(self) -> None:
        await command("mount", "-t", "tmpfs", "tmpfs", "/run")
        await command("mount", "-t", "tmpfs", "tmpfs", "/dev/shm")  # libfaketime leaves files there when it is killed.
        await command("ip", "link", "set", "lo", "up")
        await command("ip", "link", "add", "bridge0", "type", "bridge")
        await command("ip", "address", "add", f"{SUBNET}.1/24", "dev", "bridge0")
        await command("ip", "link", "set", "bridge0", "up")

    async def close(self) -> None:
        """Removes the network, which must no longer be in use. A new one can be opened afterwards."""
        for number, name in enumerate(self._addresses, 1):
            if name != CLIENTS:
                await command("ip", "link", "delete", f"port{number}")
                await command("ip", "netns", "delete", name)
        await command("ip", "link", "delete", "bridge0")
        await command("umount", "--lazy", "/run")
        await command("umount", "--lazy", "/dev/shm")

    async def attach(self, name: str) -> str:
        """Returns the address of a node, and makes its namespace on the first call."""
        if name not in self._addresses:
            number = len(self._addresses) + 1
            if number > NODES_MAX:
                raise ConfigError(f"a run supports at most {NODES_MAX} nodes")
            address = f"{SUBNET}.{number}"
            port = f"port{number}"
            await command("ip", "netns", "add", name)
            await command("ip", "link", "add", port, "type", "veth", "peer", "name", "eth0", "netns", name)
            await command("ip", "link", "set", port, "master", "bridge0", "up")
            await command("ip", "-n", name, "address", "add", f"{address}/24", "dev", "eth0")
            await command("ip", "-n", name, "link", "set", "lo", "up")
            await command("ip", "-n", name, "link", "set", "eth0", "up")
            self._addresses[name] = address
        return self._addresses[name]

    @staticmethod
    def inside(name: str) -> list[str]:
        """Returns the command prefix that runs a command in this node's namespace."""
        return [] if name == CLIENTS else ["nsenter", f"--net=/run/netns/{name}", "--"]

    async def cut(self, cuts: Iterable[Cut]) -> None:
        """Cuts links. Cuts are counted, so a link works again only after as many calls to `restore`."""
        async with self._changing:
            cuts = list(cuts)
            await self._change("-A", [each for each in cuts if not self._cuts[each]])
            self._cuts.update(cuts)

    async def restore(self, cuts: Iterable[Cut]) -> None:
        async with self._changing:
            cuts = list(cuts)
            await self._change("-D", [each for each in cuts if self._cuts[each] == 1])
            self._cuts -= Counter(cuts)

    async def restore_all(self) -> None:
        async with self._changing:
            self._cuts.clear()
            for place in self._addresses:
                await command(*self.inside(place), "iptables", "--flush", "INPUT")

    async def _change(self, how: str, cuts: Sequence[Cut]) -> None:
        by_place: dict[str, list[str]] = {}
        for place, source in cuts:
            by_place.setdefault(place, []).append(f"{how} INPUT -s {self._addresses[source]} -j DROP")
        await asyncio.gather(
            *(
                command(
                    *self.inside(place),
                    "iptables-restore",
                    "--noflush",
                    said="\n".join(["*filter", *rules, "COMMIT", ""]),
                )
                for place, rules in by_place.items()
            )
        )


async def command(*words: str, said: str = "") -> None:
    """Runs a system command. Raises DHTError with its error output if it fails."""
    process = await asyncio.create_subprocess_exec(
        *words,
        stdin=asyncio.subprocess.PIPE if said else asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.DEVNULL,
        stderr=asyncio.subprocess.PIPE,
    )
    _, error = await process.communicate(said.encode() if said else None)
    if process.returncode:
        raise DHTError(f"{' '.join(words)}: {error.decode(errors='replace').strip()}")
