"""What the site checks: behaviour that depends on NFS's caches and locks, or on hosts as they are installed."""

from __future__ import annotations

import contextlib
import re
import shlex
import shutil
import subprocess
import time
from collections.abc import Callable

from agi.core.dht.node.lifecycle.local_mode import FIRST_S
from lab.releases import GIT_TIMEOUT_S, ROOT
from lab.site.guests import MOUNTS, Guest, Interpreter, Job, Site


class Checks:
    """Prints and counts the results. A failed check does not end its scenario, because a run takes long."""

    def __init__(self) -> None:
        self.passed = 0
        self.failed = 0

    def __call__(self, is_right: object, *seen: object) -> None:
        self.passed += bool(is_right)
        self.failed += not is_right
        print("ok   " if is_right else "FAULT", *(f"{each!s:.1000}" for each in seen), flush=True)


def _new_directory(place: str) -> str:
    """Returns an unused path in the user's home directory, on the mount at `place`."""
    return f"{place}/ann/{time.time_ns():x}"


def _documented_line(start: str, page: str = "README.md") -> str:
    """Returns the page's command that starts with these words, without its comment."""
    (line,) = re.findall(rf"^    ({start}(?!\S)[^#\n]*)", (ROOT / page).read_text("utf-8"), re.M)
    return str(line).strip()


def _start_slurm(site: Site) -> None:
    for guest in site.files, *site.hosts:
        guest.run("/opt/site/slurm", "root")


def serve(site: Site, check: Checks) -> None:
    """The README's `serve` line forms a cluster, on hosts that share only their home directory."""
    home = _new_directory("/nfs")
    enter = f"mkdir -p {home}; export HOME={home}; cd"
    line = _documented_line("agi-dht serve")
    nodes = [host.start(f"{enter}; exec {line.replace(host.name, 'dht-1')}") for host in site.hosts]
    for host in site.hosts:
        job = host.start(f"{enter}; agi-dht wait-healthy --wait 90 --connect {host.name}:7000")
        job.wait()
        check(job.status == 0, host.name, job.output)
    first, _, last = site.hosts
    first.start(f"{enter}; agi-dht put greeting hello").wait()
    read = last.start(f"{enter}; agi-dht get greeting --connect dht-2:7000").wait()
    check(read == "hello", "another host reads", read)
    for node in nodes:
        node.stop()


TRAIN = """
import socket
from agi.core.dht import SyncDHTClient

with SyncDHTClient.open() as client:
    hosts = client.all_gather("hosts", socket.gethostname().encode())
    print("gathered", b",".join(hosts).decode(), "in run", client.incr(socket.gethostname()))
"""


def sbatch(site: Site, check: Checks) -> None:
    """The README's `sbatch` line works under a real Slurm, and a second job finds the data of the first.
    Afterwards, the results are read on a login node, resumed on two hosts, and archived."""
    _start_slurm(site)
    home = _new_directory("/nfs")
    login = site.hosts[1]
    login.run(f"mkdir {home}; echo {shlex.quote(TRAIN)} >{home}/train.py")
    line = _documented_line("sbatch")
    with_path = line.replace("launch", "launch --path store")

    def type_in(command: str) -> str:
        return login.start(f"export HOME={home} SBATCH_WAIT=1; cd; {command}").wait()

    for command, run in (line, 1), (with_path, 1), (with_path, 2):
        output = type_in(f"{command}; cat slurm-*; rm slurm-*")
        check(output.count(f"gathered dht-1,dht-2,dht-3 in run {run}") == 3, command, output)

    output = type_in("agi-dht get dht-3 --connect ./store")
    check(output == "2", "a login node reads the stopped launch:", output)
    output = type_in(f"{with_path.replace('-N3', '-N2')}; cat slurm-*")
    check("3 nodes serve" in output and output.count("in run 3") == 2, "on two hosts:", output)
    output = type_in("agi-dht restore ./store --into ./archive && agi-dht get dht-1 --connect ./archive")
    check(output.endswith("\n3"), "archived:", output)


def physical(site: Site, check: Checks) -> None:
    """The command with which CONTRIBUTING.md asks for a run on physical machines passes, and leaves nothing behind."""
    _start_slurm(site)
    login = site.hosts[1]
    clone = login.box / "clone"
    git = ["git", "clone", "--quiet", "--depth=1", "--no-checkout", ROOT.as_uri(), str(clone)]
    subprocess.run(git, check=True, timeout=GIT_TIMEOUT_S)
    shutil.copytree(ROOT / "lab", clone / "lab", ignore=shutil.ignore_patterns("__pycache__"))
    for name in "Makefile", "pyproject.toml", "requirements.lock":
        shutil.copy(ROOT / name, clone)
    home = _new_directory("/nfs")
    login.run(f"mkdir {home}; cp -r /box/clone {home}")
    enter = f"export HOME={home}; cd ~/clone"
    # The site cannot reach a package index, so its installation stands in for the one that `make` would create.
    login.run(f"{enter}; mkdir .venv; ln -s $(dirname $(command -v agi-dht)) .venv/bin; touch .venv/.runs")
    listing = f"{enter}; find ~ -type f -not -name '*.pyc' | sort"
    before = login.run(listing)

    job = login.start(f"{enter}; {_documented_line('make test-physical', 'CONTRIBUTING.md')}")
    output = job.wait()
    print(output, flush=True)
    check(job.status == 0 and output.endswith(" passed\n"), "the run passes")
    check("3, with 3 nodes" in output and "nfs4, vers=4.2" in output, "the report describes the site")
    check(not re.search(r"\bann\b|dht-\d|10\.77\.|/nfs", output), "it has no names, addresses or paths")
    changed = {*login.run(listing).split()} ^ {*before.split()}
    check(not changed, "no file is left:", changed)


OPEN_AUTHORITY = """
import pathlib, socket, zlib
from agi.core.dht.security.node_certificate import personal_node_identity

def first_start(home):
    os.environ["AGI_DHT_HOME"] = home
    for peer in peers: peer.send(b"x")
    for peer in peers: peer.recv(1)
    try:
        personal_node_identity(socket.gethostname(), ["localhost"], plain=False)
        return zlib.crc32(pathlib.Path(home, "certs/ca.crt").read_bytes())
    except Exception as error:
        return f"{type(error).__name__}: {error}"

listener = socket.create_server(("", 7100))
"""


def authority(site: Site, check: Checks, rounds: int = 15) -> None:
    """Hosts that create their personal CA within milliseconds of each other all succeed, and agree on it."""
    with contextlib.ExitStack() as stack:
        first, second, third = hosts = [stack.enter_context(Interpreter(host)) for host in site.hosts]
        for result in [each.send(OPEN_AUTHORITY) for each in hosts]:
            result()
        third("peers = [socket.create_connection((host, 7100)) for host in ('dht-1', 'dht-2')]")
        second("peers = [socket.create_connection(('dht-1', 7100)), listener.accept()[0]]")
        first("peers = [listener.accept()[0], listener.accept()[0]]")
        for place in "/nfs", "/v3":
            home = _new_directory(place)
            results = [each.send(f"[first_start('{home}-%d' % i) for i in range({rounds})]") for each in hosts]
            outcomes = list(zip(*(result() for result in results), strict=True))
            wrong = [each for each in outcomes if len({*each}) > 1 or isinstance(each[0], str)]
            check(len(outcomes) == rounds and not wrong, place, f"{len(wrong)} of {rounds} rounds failed", *wrong[:3])


def same_name(site: Site, check: Checks) -> None:
    """Two jobs with one --name or --path start together. The second runs where an earlier job has just ended, so its
    host remembers that no launch is running. It must use the cluster of the first, or with --path be sent there."""
    first, second, _ = site.hosts
    show = "sh -c 'echo AGI_DHT_CONNECT=$AGI_DHT_CONNECT; until [ -e /box/end ]; do sleep 0.5; done'"
    cases = [
        ("/nfs", "--name lab", ".cache/agi-dht/named/lab.lock"),
        ("/v3", "--name lab", ".cache/agi-dht/named/lab.lock"),
        ("/nolock", "--name lab", ".cache/agi-dht/named/lab.lock"),
        ("/local_lock", "--path store", "store/.launch.lock"),
        ("/nfs", "--path store", "store/.launch.lock"),
    ]
    for place, option, lock in cases:
        home = _new_directory(place)
        launch = f"mkdir -p {home}; export HOME={home}; cd; exec agi-dht launch {option} --network eth0 --"
        second.run(f"{launch} true")
        jobs = [first.start(f"{launch} {show}")]
        first.run(f"until grep -q :$(stat -c %i {home}/{lock}) /proc/locks; do sleep 0.1; done")
        jobs.append(second.start(f"{launch} {show}"))
        for job in jobs:
            job.expect("AGI_DHT_CONNECT=10.")
        clusters = {address for job in jobs for address in re.findall(r"AGI_DHT_CONNECT=(10\S+)", job.output)}
        check(len(clusters) == 1, place, option, [job.output for job in jobs])
        for job in reversed(jobs):
            (job.guest.box / "end").touch()
            job.wait()
            (job.guest.box / "end").unlink()


COUNT_IN_THREADS = """
import threading, time

def count(client, seen):
    while not stop:
        try:
            seen.append(client.incr("n"))
        except Exception as error:
            return seen.append(f"{type(error).__name__}: {error}")
        time.sleep(0.3)

stop = False
clients = [SyncDHTClient.open(path) for path in paths]
seen = [[] for path in paths]
threads = [threading.Thread(target=count, args=each) for each in zip(clients, seen)]
for thread in threads: thread.start()
while min(map(len, seen)) < 3: time.sleep(0.2)
"""


def _increment(path: str, times: int = 1) -> str:
    return f"with SyncDHTClient.open({path!r}) as client: counts = [client.incr('n') for _ in range({times})]\ncounts"


def cut_off(site: Site, check: Checks) -> None:
    """A host is cut off while it writes to a local store on each mount. Another takes them over where it can, and the
    first comes back. No increment may be lost or counted twice."""
    paths = [_new_directory(place) for place in MOUNTS]
    leaver, successor, _ = site.hosts
    with Interpreter(leaver) as old, Interpreter(successor) as new:
        old(f"paths = {paths}{COUNT_IN_THREADS}")
        leaver.plug(is_plugged=False)
        site.pass_time(100)
        taken = [new(_increment(path, 3)) for path in paths]
        leaver.plug(is_plugged=True)
        site.pass_time(10)
        seen = old("stop = True; [each.join() for each in threads]; [each.close() for each in clients]; seen")
        site.pass_time(FIRST_S + 5)  # A client may have closed while it was starting a node, which then waits for one.
        for path, before, after in zip(paths, seen, taken, strict=True):
            last = new(_increment(path))
            numbers = [each for each in (*before, *after, *last) if isinstance(each, int)]
            is_right = isinstance(last, list) and numbers == sorted({*numbers})
            check(is_right, path, "the first host:", before[-2:], "the second:", after, "then:", last)


WRITE_UNTIL_STOPPED = """
for i in range(10**6):
    if os.path.exists("/box/stop"): break
    try: client.put(f"k{i}", b"x"); print("acknowledged", i)
    except Exception as error: print("failed", i, repr(error))
    time.sleep(0.1)
"""


def _launch(host: Guest, options: str, program: str) -> Job:
    """Runs a Python program under `agi-dht launch`, with a `client`."""
    program = f"import os, time\nfrom agi.core.dht import SyncDHTClient\nclient = SyncDHTClient.open()\n{program}"
    return host.start(f"cd; exec agi-dht launch {options} -- python -c {shlex.quote(program)}")


def _acknowledged(job: Job) -> list[str]:
    return re.findall(r"acknowledged (\d+)\n", job.output)


def power_loss(site: Site, check: Checks) -> None:
    """A host loses power while it has a node of a launch, and a local store on each mount. The others get all of them,
    on NFSv3 by following the error's advice."""
    first, second, victim = site.hosts
    store = _new_directory("/nfs")
    paths = [_new_directory(place) for place in MOUNTS]
    job = _launch(first, f"--hosts dht-1,dht-2,dht-3 --path {store}", "client.put('first', b'1')")
    job.wait()
    check(job.status == 0, "a launch over ssh:", job.output)
    holder = Interpreter(victim)
    holder(f"held = [SyncDHTClient.open(path) for path in {paths}]")

    program = f"print('first is', client.get('first')){WRITE_UNTIL_STOPPED}"
    job = _launch(first, f"--hosts dht-3,dht-1,dht-2 --path {store}", program)
    check(job.expect("acknowledged 20") and "first is b'1'" in job.output, "in another order:", job.output[:200])
    check(holder("[each.incr('n') for each in held]") == [1] * len(paths), "the victim has its local stores")
    victim.power_off()
    job.expect(f"acknowledged {len(_acknowledged(job)) + 20}")
    (first.box / "stop").touch()
    job.wait()
    check(job.status == 0 and "failed" not in job.output, "no write failed:", job.output[-200:])

    site.pass_time(120)  # NFSv4 frees a dead host's locks after 90 s.
    with Interpreter(second) as other:
        for path in paths:
            counts = other(_increment(path))
            if path.startswith("/v3"):
                remedies = re.findall(r"`(rm .*)`", str(counts))
                check(remedies, path, counts)
                second.run("\n".join(remedies))
                counts = other(_increment(path))
            check(counts == [2], path, "has every write:", counts)
    program = f"print('lost', [i for i in {_acknowledged(job)} if not client.get(f'k{{i}}')])"
    output = _launch(first, f"--hosts dht-1,dht-2 --path {store}", program).wait()
    check("lost []" in output, "a launch on the other two hosts:", output)


SCENARIOS: dict[str, Callable[[Site, Checks], None]] = {
    each.__name__: each for each in (serve, sbatch, physical, authority, same_name, cut_off, power_loss)
}
"""In the order in which they run. The last leaves a host switched off."""
