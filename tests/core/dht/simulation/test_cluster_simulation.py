"""Whole clusters under faults: many seeds, exact replay, mutants, and the command line."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Coroutine
from functools import cache
from pathlib import Path
from typing import Any

import pytest
from mutants import MUTANTS, RARE_PROFILES, Mutant, hunt
from mutants_core import all_locks_look_abandoned

from agi.core.dht.errors import LinkClosed
from agi.core.dht.protocol.formats.record import pack
from agi.core.dht.protocol.registers.consensus import State, ballot, next_ballot, register_of
from agi.core.dht.protocol.wire.messages import (
    Hello,
    Query,
    RegisterAccept,
    RegisterAccepted,
    RegisterPrepare,
    RegisterPromises,
    ReplicaWrite,
)
from agi.core.dht.protocol.wire.node_messages import EpochPrepare, EpochReply, TopologyUpdate
from agi.core.dht.replica.identity import Ledger, Promise
from agi.core.dht.ring.topology import Member, Topology
from agi.core.dht.storage.base import RecordBatch
from agi.core.dht.testing import (
    Profile,
    Scenario,
    SimCluster,
    SimNetwork,
    SimTransport,
    Simulation,
    quiet_logs,
    run_simulation,
)
from agi.core.dht.testing.scenario import WIDE_KEYS, Turn, is_churn_seed
from agi.core.dht.transport.base import Link
from agi.core.dht.transport.handshake import new_hello
from lab import run as command
from lab.report import MUST_HAPPEN, RARE, Report
from lab.seed import has_node_versions, run_seed
from lab.workloads.formation import run_formation

SEEDS = (28, 43, 46, 53, 60, 69, 70, 71, 84, 90, 94, 107, 127, 129, 131)
"""Small clusters of every profile. Together they see every event that must happen."""
FULL_FIRST = 10_000_411
FULL_CHUNK = 2
"""This many seeds from here, with small clusters too, see all these events."""
REPLAYED = (28, 164, 543, 385)
CHAOTIC = 543
"""All replayed clusters are small. Programs watch the first one, and the last one has locks."""
RARE_FIRST = 85
RARE_SEEDS_MIN = 5
RARE_SEEDS_MAX = 40
"""A few seeds from here see every rare event."""
AIMED_SEEDS_MAX = 60
FORMATION_SEEDS_MAX = 200
"""A mutant is caught within this many seeds of its profile. Seeds of the bootstrap are cheap, so there are
more."""

ONE_OF_EACH = (
    "superseded-counts",
    "ack-before-persist",
    "never-refuted",
    "epoch-by-one-voter",
    "formed-by-majority",
    "primary-ranges-only",
    "promise-lost",
    "own-clock-counts",
)
"""The default suite runs one mutant of each profile. `make test ALL=1` runs all of them."""


def _two_runs(seed: int, **_: object) -> list[Report]:
    return [command.run_one(seed, workload, None, None) for workload in ("", "formation")]


@pytest.mark.heavy
@pytest.mark.timeout(600)
def test_no_seed_violates_a_guarantee() -> None:
    counts: Counter[str] = Counter()
    for seed in SEEDS:
        for report in _two_runs(seed):
            assert not report.findings, f"{report.replay}\n{report}\n{report.plan}"
            counts.update(report.counts)
    assert [name for name in MUST_HAPPEN if not counts[name]] == []
    assert counts["acknowledged"] > 50 * len(SEEDS), "the clusters hardly did anything"
    assert counts["read repairs"]
    assert counts["restamps"]
    assert counts["wiped"]
    assert counts["formed"] > 2 * len(SEEDS)
    assert counts["declared dead"]
    assert counts["of these refuted"]
    assert counts["hints"] > 100
    assert counts["hints replayed"] > 100
    assert counts["votes watched"] > 1000
    assert counts["wide batches"] > 10


@pytest.mark.heavy
def test_some_seeds_leave_all_versions_to_coordinators() -> None:
    seed = next(filter(has_node_versions, SEEDS))
    report = run_seed(seed)
    assert report.counts["acknowledged"]
    assert not report.counts["direct puts"]
    assert run_seed(seed, profile=Profile.CALM).counts["direct puts"]


@pytest.mark.heavy
@pytest.mark.long
@pytest.mark.parametrize("seed", [1, 2, 4])
def test_membership_changes_work_on_shared_hosts(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Treats the nodes as running on four hosts, so that they get host labels (T15)."""
    for module in ("ring.hosts", "membership.joins"):
        monkeypatch.setattr(f"agi.core.dht.{module}.host_of", lambda address: f"h{sum(address.encode()) % 4}")
    report = run_seed(seed, profile=Profile.CHURN)
    assert not report.findings, f"{report}\n{report.plan}"


@pytest.mark.heavy
@pytest.mark.long
@pytest.mark.timeout(300)
def test_every_kind_of_membership_change_is_exercised() -> None:
    """Covers the events that are too rare for each of the runs above."""
    counts: Counter[str] = Counter()
    rare = [name for name in RARE if name not in ("wide batches", "retired")]
    for tried, seed in enumerate(range(RARE_FIRST, RARE_FIRST + RARE_SEEDS_MAX), 1):
        report = run_seed(seed, profile=Profile.CHURN, turn=Turn.LOSE)
        assert not report.findings, f"--profile churn --turn lose --seed {seed}\n{report}\n{report.plan}"
        counts.update(report.counts)
        if tried >= RARE_SEEDS_MIN and all(counts[name] for name in rare):
            break
    assert [name for name in rare if not counts[name]] == []
    assert counts["differences repaired"]
    assert counts["reclaimed"]


@pytest.mark.heavy
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "mutant",
    [pytest.param(each, id=each.name, marks=() if each.name in ONE_OF_EACH else pytest.mark.long) for each in MUTANTS],
)
def test_a_mutant_is_caught(mutant: Mutant) -> None:
    seeds = FORMATION_SEEDS_MAX if mutant.profile is None else AIMED_SEEDS_MAX
    report = hunt(mutant, range(mutant.seed, mutant.seed + seeds), aimed=True)
    assert report is not None, f"{mutant.rule}: its violation went unnoticed in {seeds} seeds"
    is_sound = _sound(mutant.profile, mutant.turn, report.seed, mutant.watched, mutant.node_versions)
    assert is_sound, "the seed also fails without the mutant"


@pytest.mark.long
@pytest.mark.heavy
@pytest.mark.parametrize("seed", [4, 5, 7])
def test_sweeps_release_no_held_lock_even_if_all_look_abandoned(seed: int) -> None:
    with all_locks_look_abandoned():
        report = run_seed(seed, profile=Profile.CONSENSUS)
    assert not report.findings, str(report)


@cache
def _sound(profile: Profile | None, turn: Turn | None, seed: int, watched: bool, node_versions: bool) -> bool:
    """Whether a seed without a mutant has no findings. The result is kept, since several bugs share a cluster."""
    if profile is None:
        return not run_formation(seed).findings
    return not run_seed(seed, profile=profile, turn=turn, watched=watched, node_versions=node_versions).findings


# --- replay

_REPLAY = """
import socket, sys
from pathlib import Path
from lab.workloads.formation import run_formation
from lab.seed import run_seed
host, *seeds = sys.argv[1:]
socket.gethostname = lambda: host
for seed in map(int, seeds):
    for run in run_seed, run_formation:
        print(run(seed, trace_path=Path(f"{run.__name__}-{seed}")).hash)
"""


@pytest.mark.long
@pytest.mark.timeout(600)
def test_a_seed_replays_exactly_in_any_process_on_any_host_and_seeds_differ(tmp_path: Path) -> None:
    folders = [tmp_path / hash_seed for hash_seed in ("1", "4242")]
    printed = []
    for folder in folders:
        folder.mkdir()
        done = subprocess.run(
            [sys.executable, "-c", _REPLAY, f"host-{folder.name}", *map(str, REPLAYED)],
            env={**os.environ, "PYTHONHASHSEED": folder.name, "PYTHONPATH": str(Path(__file__).parents[4])},
            cwd=folder,
            capture_output=True,
            text=True,
            timeout=240,
            check=True,
        )
        printed.append(done.stdout.split())
    assert printed[0] == printed[1]
    assert len(set(printed[0])) == 2 * len(REPLAYED)
    names = sorted(path.name for path in folders[0].iterdir())
    assert len(names) == 2 * len(REPLAYED)
    for name in names:
        assert (folders[0] / name).read_bytes() == (folders[1] / name).read_bytes(), f"diff the two texts of {name}"
    report = run_seed(REPLAYED[-1])
    assert report.counts["locks taken"], "holder names consist of the host and the process"
    assert printed[0][-2:] == [report.hash, run_formation(REPLAYED[-1]).hash]


_REPLAY_CHANGES = """
from lab.seed import Profile, run_seed
from lab.swarm.run import run_swarm
print(run_seed(3).hash, run_seed(1, profile=Profile.CHURN).hash, run_swarm(2).hash)
"""


@pytest.mark.long
@pytest.mark.timeout(300)
def test_membership_changes_and_the_swarm_do_not_depend_on_the_order_of_a_set() -> None:
    def hashes(hash_seed: str) -> str:
        environment = {**os.environ, "PYTHONHASHSEED": hash_seed, "PYTHONPATH": str(Path(__file__).parents[4])}
        return subprocess.check_output([sys.executable, "-c", _REPLAY_CHANGES], env=environment, text=True)

    assert hashes("1") == hashes("2")


@pytest.mark.heavy
def test_the_trace_holds_deliveries_timers_disk_operations_calls_and_faults(tmp_path: Path) -> None:
    path = tmp_path / "trace"
    report = run_seed(CHAOTIC, trace_path=path)
    assert report.hash == run_seed(CHAOTIC).hash != "", "writing it changes nothing"
    kinds = Counter(line.split(" ", 2)[1] for line in path.read_text().splitlines())
    wanted = {
        "net-deliver",
        "net-connect",
        "jump",
        "disk-write",
        "disk-sync",
        "call",
        "return",
        "boot",
        "fault",
        "heal",
    }
    assert wanted <= kinds.keys()
    assert kinds["call"] == kinds["return"] == report.counts["calls"]


def test_a_scenario_depends_only_on_its_seed() -> None:
    drawn = [Scenario.draw(seed) for seed in range(1, 101)]
    assert drawn == [Scenario.draw(seed) for seed in range(1, 101)]
    assert {len(scenario.nodes) - len(scenario.joiners) for scenario in drawn} == {3, 4, 5, 6, 7}
    assert {len(scenario.joiners) for scenario in drawn} == {0, 1, 2}
    assert {scenario.factor for scenario in drawn} == {3, 5}
    assert any(scenario.factor > len(scenario.nodes) for scenario in drawn)
    assert {scenario.profile for scenario in drawn} == set(Profile) - {Profile.CHURN, *RARE_PROFILES}
    assert {scenario.workload.keys for scenario in drawn} == {1, 2, 4, 8, WIDE_KEYS}
    assert {scenario.faults_from_start for scenario in drawn} == {True, False}
    churned = [Scenario.draw(seed, Profile.CHURN) for seed in range(1, 101)]
    assert churned == [Scenario.draw(seed, Profile.CHURN) for seed in range(1, 101)]
    assert {scenario.churn.turn for scenario in churned if scenario.churn} == set(Turn)
    assert Scenario.draw(5, Profile.CHURN, Turn.LOSE).churn is not None
    assert 15 < sum(is_churn_seed(seed) for seed in range(1, 101)) < 35


# --- invariant checks


def _in_cluster(body: Callable[[SimCluster], Coroutine[Any, Any, None]]) -> None:
    async def main(sim: Simulation) -> None:
        await body(SimCluster(sim, Scenario.draw(1)))

    with quiet_logs():
        run_simulation(main, seed=1)


def _hello(**told: object) -> Hello:
    return new_hello("node", "n1", **told)  # type: ignore[arg-type]


def test_a_hello_with_non_durable_state_is_detected() -> None:
    async def body(cluster: SimCluster) -> None:
        disk = cluster.disks["n1"]
        store = disk.store()
        await store.open()
        watch = cluster.network.policy
        watch("n1", "n2", _hello())
        assert cluster.findings == []
        watch("n1", "n2", _hello(vote=b"v"))
        assert [finding.check for finding in cluster.findings] == ["durable"]
        await store.put_meta("vote", b"v")
        assert disk.durable_meta("vote") == b"v"
        watch("n1", "n2", _hello(vote=b"v"))
        assert len(cluster.findings) == 1
        first = Topology.first("dht", 3, 8, "xxh3", [Member("n1", "d", "n1:7000")])
        second = first.next(first.members, "second", 0)
        watch("n1", "n2", _hello(vote=b"v", topology=first.packed))
        assert "epoch 1" in cluster.findings[-1].text
        assert len(cluster.findings) == 2
        await store.put_meta("topology", second.packed)
        # n1 adopted the second one while this message was in flight.
        watch("n1", "n2", _hello(vote=b"v", topology=first.packed))
        watch("n1", "n2", TopologyUpdate(second.packed))
        assert len(cluster.findings) == 2
        watch("n2", "n1", TopologyUpdate(first.next(first.members, "another", 0).packed))
        assert [finding.check for finding in cluster.findings[2:]] == ["one epoch", "durable"]

    _in_cluster(body)


def test_a_vote_sent_before_it_is_durable_is_detected() -> None:
    async def body(cluster: SimCluster) -> None:
        store = cluster.disks["n1"].store()
        await store.open()
        watch = cluster.network.policy
        watch("n2", "n1", EpochPrepare(1, 2, (5, 1), b""))
        await Ledger(store).promise.store(Promise(2, (4, 1), (0, 0), b""))
        watch("n1", "n2", EpochReply(1, True, (5, 1)))
        assert [finding.check for finding in cluster.findings] == ["durable"]
        await Ledger(store).promise.store(Promise(2, (5, 1), (0, 0), b""))
        watch("n1", "n2", EpochReply(1, True, (5, 1)))
        watch("n1", "n2", EpochReply(1, False, (9, 1)))
        assert len(cluster.findings) == 1

    _in_cluster(body)


def test_one_version_of_one_writer_with_two_values_is_found() -> None:
    def write(value: bytes, hlc: int, writer: int) -> ReplicaWrite:
        return ReplicaWrite(1, 1, "", 0, [b"k"], [pack(b"k", value, hlc, writer)], False)

    async def body(cluster: SimCluster) -> None:
        watch = cluster.network.policy
        for message in (write(b"a", 7, 1), write(b"a", 7, 1), write(b"b", 7, 2), write(b"c", 8, 1)):
            watch("n1", "n2", message)
        assert cluster.findings == []
        watch("n1", "n2", write(b"d", 8, 1))
        assert [finding.check for finding in cluster.findings] == ["one value"]

    _in_cluster(body)


def _register(value: bytes, at: bytes) -> bytes:
    return register_of(b"k", at, State(1, value))


def test_a_promise_sent_before_it_is_durable_is_detected() -> None:
    low = ballot(5, 1)
    high = ballot(6, 1)

    async def body(cluster: SimCluster) -> None:
        disk = cluster.disks["n1"]
        store = disk.store()
        await store.open()
        watch = cluster.network.policy

        async def told(promise: bytes, *, index: int | None = None) -> int:
            """Number of new findings after n1 promised this to n2, or refused the key with that index."""
            before = len(cluster.findings)
            watch("n2", "n1", RegisterPrepare(4, 1, "", [b"k", b"other"], [promise, low]))
            refusals = [(1, high)] if index is None else [(1, high), (index, high)]
            watch("n1", "n2", RegisterPromises(4, [None, None], refusals))
            return len(cluster.findings) - before

        assert await told(low, index=0) == 0
        watch("n1", "n2", RegisterPromises(4, [], None, (1, "an error", 0, 0)))
        watch("n3", "n1", RegisterPromises(4, [None, None]))  # No request matches this reply.
        assert cluster.findings == []
        store.write(RecordBatch(promises={b"k": low}))
        assert await told(low) == 1  # The promise is not synced yet.
        assert cluster.findings[-1].check == "durable"
        assert "promise" in cluster.findings[-1].text
        await store.apply(RecordBatch())
        assert await told(low) == 0
        cluster.votes.prepare("n2", "n1", RegisterPrepare(4, 1, "", [b"k"], [high]))  # Sent by n2 before its restart.
        assert await told(low) == 0
        assert await told(high) == 0, "it may be the reply to an earlier request"
        watch("n2", "n1", RegisterPrepare(5, 1, "", [b"k"], [high]))
        watch("n1", "n2", RegisterPromises(5, [None]))
        assert len(cluster.findings) == 2
        # A record that was accepted in that round stands for the promise, and so does one of a later round.
        await store.apply(RecordBatch({b"k": _register(b"v", next_ballot(high) or b"")}, [b"k"], promises={b"k": b""}))
        watch("n1", "n2", RegisterPromises(5, [None]))
        await store.apply(RecordBatch(purges=[b"k"]))
        watch("n1", "n2", RegisterPromises(5, [None]))  # The record was there before.
        assert len(cluster.findings) == 2
        cluster.wipe("n1")
        watch("n1", "n2", RegisterPromises(5, [None]))
        assert len(cluster.findings) == 3, "what another disk held does not count"

    _in_cluster(body)


def test_an_acceptance_sent_before_it_is_durable_is_detected() -> None:
    first = next_ballot(ballot(5, 1)) or b""
    second = next_ballot(first) or b""

    async def body(cluster: SimCluster) -> None:
        store = cluster.disks["n1"].store()
        await store.open()
        watch = cluster.network.policy
        watch("n2", "n1", RegisterAccept(4, 1, "", [b"k"], [_register(b"v", first)]))
        assert cluster.votes.coordinator == "n2"
        watch("n1", "n2", RegisterAccepted(4, [(0, second)]))
        watch("n1", "n2", RegisterAccepted(4, None, (1, "an error", 0, 0)))
        assert cluster.findings == []
        await store.apply(RecordBatch(promises={b"k": second}))
        watch("n1", "n2", RegisterAccepted(4))
        assert [finding.check for finding in cluster.findings] == ["durable"], "a promise is not an acceptance"
        plain = pack(b"k", b"v", (1 << 63) - 1, 1)
        await store.apply(RecordBatch({b"k": plain}, [b"k"]))
        watch("n1", "n2", RegisterAccepted(4))
        assert len(cluster.findings) == 2, "nor is a plain record"
        store.write(RecordBatch({b"k": _register(b"v", first)}))
        watch("n1", "n2", RegisterAccepted(4))
        assert len(cluster.findings) == 3
        await store.apply(RecordBatch())
        watch("n1", "n2", RegisterAccepted(4))
        await store.apply(RecordBatch({b"k": _register(b"w", second)}))
        watch("n1", "n2", RegisterAccepted(4))  # It accepted a later record while this message was in flight.
        assert len(cluster.findings) == 3
        assert cluster.votes.checked == 6
        assert "acceptance" in cluster.findings[-1].text
        assert first.hex() in cluster.findings[-1].text

    _in_cluster(body)


def test_round_that_continues_under_another_epoch_is_detected() -> None:
    first = next_ballot(ballot(5, 1)) or b""
    second = next_ballot(first) or b""

    async def body(cluster: SimCluster) -> None:
        watch = cluster.network.policy
        watch("n1", "n2", RegisterPrepare(1, 3, "", [b"k"], [ballot(5, 1)]))
        watch("n1", "n2", RegisterAccept(2, 3, "", [b"k"], [_register(b"v", first)]))
        watch("n1", "n2", RegisterAccept(3, 4, "", [b"k"], [_register(b"v", next_ballot(ballot(6, 1)) or b"")]))
        assert cluster.findings == []
        watch("n1", "n2", RegisterAccept(4, 4, "", [b"k"], [_register(b"w", second)]))
        assert [finding.check for finding in cluster.findings] == ["one round"]

    _in_cluster(body)


def test_one_ballot_with_two_values_is_found() -> None:
    first = next_ballot(ballot(5, 1)) or b""

    def accept(key: bytes, value: bytes, at: bytes) -> RegisterAccept:
        return RegisterAccept(1, 1, "", [key], [register_of(key, at, State(1, value))])

    async def body(cluster: SimCluster) -> None:
        watch = cluster.network.policy
        for message in (
            accept(b"k", b"a", first),
            accept(b"k", b"a", first),
            accept(b"k", b"b", next_ballot(first) or b""),
            accept(b"k", b"b", ballot(5, 2)),
            accept(b"l", b"b", first),
        ):
            watch("n1", "n2", message)
        assert cluster.findings == []
        watch("n1", "n3", accept(b"k", b"b", first))
        assert [finding.check for finding in cluster.findings] == ["one value"]
        assert "ballot" in cluster.findings[0].text

    _in_cluster(body)


def test_a_cluster_that_cannot_connect_is_described() -> None:
    async def body(cluster: SimCluster) -> None:
        names = [name for name in cluster.scenario.nodes if name not in cluster.scenario.joiners]
        cluster.network.partition(names[:1])
        finding = await cluster.wait_converged(5.0)
        assert finding is not None
        assert finding.check == "convergence"
        assert "n1 waiting for" in finding.text
        assert "n2 waiting for" in finding.text
        cluster.network.heal()
        assert await cluster.wait_converged(20.0) is None
        assert cluster.converged
        assert cluster.check_topologies() == []
        assert {name for name, _ in cluster.topologies()} == set(names)
        cluster.sim.hosts["n2"].kill()
        assert not cluster.converged

    _in_cluster(body)


def test_restarted_machine_resets_links_that_it_no_longer_knows() -> None:
    class Ends:
        def __init__(self) -> None:
            self.closed: list[tuple[float, object]] = []

        def message(self, link: Link, message: object) -> None:
            pass

        def link_closed(self, link: Link, error: object) -> None:
            self.closed.append((round(asyncio.get_running_loop().time(), 1), error))

    async def main(sim: Simulation) -> list[tuple[float, object]]:
        network = SimNetwork(sim.loop, sim.stream("network"))
        host = sim.host("b")
        network.attach(host)
        network.attach(sim.host("a"))

        async def serve() -> None:
            await SimTransport(network, "b").listen("b:1", Ends())
            await asyncio.get_running_loop().create_future()

        host.boot(serve)
        await asyncio.sleep(0)
        ends = Ends()
        patient = {"ping_interval_s": 1000.0, "idle_timeout_s": 2000.0}
        link = await SimTransport(network, "a", **patient).connect("b:1", ends)
        host.kill(power_loss=True)
        link.send(Query(1, "x", 1))
        await asyncio.sleep(1)
        assert ends.closed == []  # The host is down, so it cannot respond.
        host.boot(serve)
        await asyncio.sleep(1)
        network.block([("b", "a")])
        link.send(Query(2, "x", 1))
        await asyncio.sleep(1)
        assert ends.closed == []  # The reset cannot pass.
        network.heal()
        link.send(Query(3, "x", 1))
        await asyncio.sleep(1)
        return ends.closed

    closed = run_simulation(main, seed=1).value
    assert [(at, type(error)) for at, error in closed] == [(3.0, LinkClosed)]


# --- the command line


def test_one_seed_is_shown_with_its_plan_and_trace(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    trace = tmp_path / "trace.txt"
    assert command.main(["--seed", f"{CHAOTIC}", "--trace", str(trace)]) == 0
    shown = capsys.readouterr().out
    assert f"seed {CHAOTIC}: " in shown
    assert "acknowledged" in shown
    assert "healed at" in shown
    assert run_seed(CHAOTIC).hash in shown
    assert trace.stat().st_size > 10_000
    assert command.main(["--seed", f"{CHAOTIC}", "--formation"]) == 0
    assert f"seed {CHAOTIC}: formation of" in capsys.readouterr().out


@pytest.fixture
def two_runs_a_seed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Leaves out the programs, whose runs take most of the time."""
    monkeypatch.setattr(command, "run_all", _two_runs)


@pytest.mark.long
@pytest.mark.usefixtures("two_runs_a_seed")
def test_many_seeds_print_totals_and_failures_print_a_replay_command(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert command.main(["--seeds", f"{FULL_CHUNK}", "--first", f"{FULL_FIRST}", "--jobs", "1"]) == 0
    shown = capsys.readouterr().out
    assert f"{FULL_CHUNK} seeds in" in shown
    assert "in all: " in shown
    assert sum(line.startswith("seed ") for line in shown.splitlines()) == 2 * FULL_CHUNK
    mutant = next(mutant for mutant in MUTANTS if mutant.name == "w-is-one")
    with mutant.plant():
        caught = next(seed for seed in range(2, 20) if run_seed(seed).findings)
        assert command.main(["--seeds", "1", "--first", str(caught), "--jobs", "1"]) == 1
    assert f"replay it with `python -m lab sim --seed {caught}`" in capsys.readouterr().out


@pytest.mark.long
def test_run_without_any_faults_fails_as_untested(capsys: pytest.CaptureFixture[str]) -> None:
    drawn = map(Scenario.draw, range(1, 100))
    calm = next(each.seed for each in drawn if each.profile is Profile.CALM and not each.faults_from_start)
    assert command.main(["--seeds", "1", "--first", str(calm), "--jobs", "1"]) == 1
    assert "joins, leaves" in capsys.readouterr().out


@pytest.mark.long
@pytest.mark.heavy
def test_parallel_and_serial_runs_of_seeds_agree() -> None:
    seeds = REPLAYED[:2]
    assert [report.hash for report in command.run_seeds(seeds, 2, Profile.CALM)] == [
        report.hash for report in command.run_seeds(seeds, 1, Profile.CALM)
    ]
