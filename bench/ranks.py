"""CPU time per rank, in the rank and in the servers, of one job on this store, etcd and PyTorch's TCPStore.

The ranks are forked after their imports, and take each step together. This store and etcd run both without TLS and
with mutual TLS on every link. TCPStore has no TLS.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import gc
import importlib
import multiprocessing
import os
import statistics
import subprocess
import sys
import tempfile
import threading
from collections import defaultdict
from collections.abc import Iterator
from datetime import timedelta
from functools import partial
from multiprocessing.synchronize import Barrier
from pathlib import Path
from typing import Any

import uvloop  # noqa: F401  # Our client would import it while it connects.
from bench import pages
from bench.machine import provenance
from bench.peers.processes import HOST, free_ports
from bench.transport import OVER_TCP
from bench.usage import children, tree_cpu_s

from agi.core.dht import SyncDHTClient
from agi.core.dht.protocol.access import NODE, Principal
from agi.core.dht.security.authority import open_authority

STEPS = "connect", "first_barrier", "all_gather", "broadcast", "counter", "lock", "repeated_barrier"
BROADCAST_BYTES = 10_000_000
WAIT_S = 120
GATHERED = bytes(100)
ETCD_IDENTITY = "BENCH_ETCD_IDENTITY"
"""The variable that names the file with a key, its certificate and that of the CA."""


class Job:
    """One rank. The barrier of the other stores is a counter, which is not safe against retries or an earlier run."""

    parts = 1
    put: Any
    get: Any
    incr: Any
    wait: Any
    gathered: Any

    def __init__(self, rank: int, size: int, ports: list[int]) -> None:
        self.rank = rank
        self.size = size
        self.ports = ports
        self._step = 0

    def first_barrier(self) -> None:
        self._step += 1
        if self.incr(f"barrier:{self._step}") == self.size:
            self.put(f"open:{self._step}", b"1")
        self.wait(f"open:{self._step}")

    def repeated_barrier(self) -> None:
        self.first_barrier()

    def all_gather(self) -> None:
        self.put(f"rank:{self.rank}", GATHERED)
        self.first_barrier()
        assert self.gathered() == [GATHERED] * self.size

    def broadcast(self) -> None:
        if self.rank == 0:
            for part in range(self.parts):
                self.put(f"weights:{part}", os.urandom(BROADCAST_BYTES // self.parts))
            self.put("sent", b"1")
        self.wait("sent")
        assert len(b"".join([self.get(f"weights:{part}") for part in range(self.parts)])) == BROADCAST_BYTES

    def counter(self) -> None:
        assert 0 < self.incr("counter") <= self.size


class Ours(Job):
    def connect(self) -> None:
        self._client = client = SyncDHTClient.open(unix=False)
        self.put = client.put
        self.get = client.get
        self.incr = client.incr
        self.wait = client.wait_for

    def first_barrier(self) -> None:
        self._client.barrier("step", rank=self.rank, size=self.size)

    def all_gather(self) -> None:
        assert self._client.all_gather("all", GATHERED, rank=self.rank, size=self.size) == [GATHERED] * self.size

    def lock(self) -> None:
        with self._client.lock("lock", ttl=30):
            pass


class Etcd(Job):
    parts = 10  # It limits the size of a request.

    def connect(self) -> None:
        if ETCD_IDENTITY in os.environ:
            _secure_aetcd(Path(os.environ[ETCD_IDENTITY]).read_bytes())
        loop = asyncio.new_event_loop()
        asyncio.set_event_loop(loop)
        self._run = run = loop.run_until_complete
        self._client = client = sys.modules["aetcd"].Client(HOST, self.ports[self.rank % 3])
        self.put = lambda key, value: run(client.put(key.encode(), value, prev_kv=True)).prev_kv
        self.get = lambda key: run(client.get(key.encode())).value
        self.incr = lambda key: 1 + getattr(self.put(key, b""), "version", 0)  # Far cheaper than compare-and-swap.
        self.wait = lambda key: run(client.watch_once(key.encode(), start_revision=1))
        self.gathered = lambda: [each.value for each in run(client.get_prefix(b"rank:"))]
        run(client.get(b"first"))

    def lock(self) -> None:
        lock = self._client.lock(b"lock", ttl=60)
        assert self._run(lock.acquire(timeout=WAIT_S))
        assert self._run(lock.release())


def _secure_aetcd(identity: bytes) -> None:
    """Makes aetcd connect with TLS, for which it has no option."""
    grpc = sys.modules["grpc"]
    credentials = grpc.ssl_channel_credentials(identity, identity, identity)
    sys.modules["aetcd"].rpc.insecure_channel = partial(grpc.aio.secure_channel, credentials=credentials)


class TCPStore(Job):
    parts = 2

    def connect(self) -> None:
        store = sys.modules["torch.distributed"].TCPStore(HOST, self.ports[0], timeout=timedelta(seconds=WAIT_S))
        self.put = store.set
        self.get = store.get
        self.incr = lambda key: store.add(key, 1)
        self.wait = lambda key: store.wait([key])
        self.gathered = lambda: store.multi_get([f"rank:{each}" for each in range(self.size)])

    def lock(self) -> None:
        """It has no lock, so the ranks take tickets."""
        ticket = self.incr("tickets")
        if ticket > 1:
            self.wait(f"turn:{ticket}")
        self.put(f"turn:{ticket + 1}", b"1")


STORES = (
    ("this store", Ours, "agi.core.dht", (False, True)),
    ("etcd", Etcd, "aetcd", (False, True)),
    ("TCPStore", TCPStore, "torch.distributed", (False,)),
)
"""Each store's title, job and library, and whether it runs with TLS."""

_TCP_STORE = """import socket, sys; from torch.distributed import TCPStore
address = sys.argv[1], int(sys.argv[2])
listener = socket.socket()
listener.bind(address)
store = TCPStore(*address, is_master=True, master_listen_fd=listener.fileno()); print(flush=True); sys.stdin.read()"""


def _issue_identity(directory: Path) -> dict[str, str]:
    """Writes the files for etcd, with the same kind of key as our nodes use. Returns its clients' environment."""
    authority, _ = open_authority(directory, "bench")
    path = directory / "etcd.pem"
    path.write_bytes(authority.issue(Principal("bench", NODE, "etcd"), [HOST]))
    return {ETCD_IDENTITY: str(path)}


def _server_commands(kind: type[Job], ports: list[int], *, tls: bool) -> list[list[str]]:
    if kind is Ours:
        program = "sh", "-c", "env | grep ^AGI_DHT_; echo; exec cat"
        security = [] if tls else ["--open"]
        settings = [f"--set={name}={value}" for name, value in OVER_TCP.items()]
        options = ["--per-host", "3", *security, *settings]
        return [[sys.executable, "-m", "agi.core.dht.cli", "launch", *options, "--", *program]]
    if kind is TCPStore:
        return [[sys.executable, "-c", _TCP_STORE, HOST, str(ports[0])]]

    flags = ("cert-file etcd.pem", "key-file etcd.pem", "trusted-ca-file ca.crt", "client-cert-auth") if tls else ()
    certificates = " ".join(f"--{side}{flag}" for side in ("", "peer-") for flag in flags)
    urls = [f"{'https' if tls else 'http'}://{HOST}:{port}" for port in ports]
    members = ",".join(f"e{n}={urls[3 + n]}" for n in range(3))
    return [
        f"etcd --name e{n} --listen-client-urls {urls[n]} --advertise-client-urls {urls[n]} "
        f"--initial-cluster {members} --listen-peer-urls {urls[3 + n]} "
        f"--initial-advertise-peer-urls {urls[3 + n]} {certificates}".split()
        for n in range(3)
    ]


@contextlib.contextmanager
def _servers(kind: type[Job], ports: list[int], *, tls: bool) -> Iterator[dict[str, str]]:
    """Starts servers that keep their data in memory, and yields the environment for their clients."""
    with tempfile.TemporaryDirectory(dir="/dev/shm") as directory, contextlib.ExitStack() as stack:
        pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
        variables = _issue_identity(Path(directory)) if tls and kind is Etcd else {}
        for command in _server_commands(kind, ports, tls=tls):
            server = stack.enter_context(subprocess.Popen(command, cwd=directory, text=True, **pipes))
            stack.callback(server.kill if kind is Etcd else server.terminate)
        if kind is not Etcd and server.stdout:
            while line := server.stdout.readline().strip():
                name, _, value = line.partition("=")
                variables[name] = value
        threading.Event().wait(3)  # Their own start, such as an election, must not count.
        yield variables


def _rank(job: Job, variables: dict[str, str], together: Barrier) -> None:
    os.environ.update(variables)
    together.wait()
    for step in STEPS:
        together.wait()
        getattr(job, step)()
        together.wait()
    together.wait()


def measure(kind: type[Job], size: int, *, tls: bool) -> list[float]:
    """Returns the milliseconds per rank of each step, and of all."""
    context = multiprocessing.get_context("fork")
    ports = free_ports(6)
    costs = []
    together = context.Barrier(size + 1, timeout=WAIT_S)
    with _servers(kind, ports, tls=tls) as variables, contextlib.ExitStack() as stack:
        gc.collect()  # Otherwise every rank may inherit a full collection that is about to be due.
        for rank in range(size):
            process = context.Process(target=_rank, args=(kind(rank, size, ports), variables, together))
            process.start()
            stack.callback(process.join)
            stack.callback(process.kill)
        together.wait()
        for _ in STEPS:
            before = tree_cpu_s(*children(os.getpid()))
            together.wait()
            together.wait()
            costs.append(1000 * (tree_cpu_s(*children(os.getpid())) - before) / size)
    return [*costs, sum(costs)]


def _medians(rounds: list[list[float]]) -> list[str]:
    return [pages.two_digits(statistics.median(step)) for step in zip(*rounds, strict=True)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ranks", type=int, default=32)
    parser.add_argument("--rounds", type=int, default=3)
    pages.add_option(parser)
    options = parser.parse_args()

    rounds = defaultdict(list)
    for title, kind, library, modes in STORES:
        importlib.import_module(library)  # In this order, because a larger process makes its forks slower.
        for tls in modes * options.rounds:
            rounds[f"{title}, TLS" if tls else title].append(measure(kind, options.ranks, tls=tls))

    columns = [_medians(costs) for costs in rounds.values()]
    names = [*(step.replace("_", " ") for step in STEPS), "total"]
    head = f"CPU ms per rank, {options.ranks} ranks", *rounds
    table = pages.table(head, zip(names, *columns, strict=True))
    print(table)
    print(provenance())
    if options.docs:
        pages.write(options.docs, "ranks", table)


if __name__ == "__main__":
    main()
