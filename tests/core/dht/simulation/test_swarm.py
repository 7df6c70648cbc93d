"""The swarm: some seeds, the mutants that it must catch, and checks that it keeps up with the product."""

from __future__ import annotations

import ast
import functools
import inspect
import itertools
import re
from pathlib import Path

import pytest
from mutants_swarm import CHECKED, MUTANTS, NEEDED_CONSTANTS, PROFILES, hunt

import agi.core.dht
from agi.core.dht import client
from agi.core.dht.testing import run_simulation
from lab import barriers
from lab.swarm import constants, features, jobs, keys, knobs, mix, rate_limits
from lab.swarm.incidents import IncidentPlan
from lab.swarm.model import World
from lab.swarm.run import Calm, run_swarm

PACKAGE = Path(agi.core.dht.__file__).parent
SIMULATED = (
    "client",
    "coordinator",
    "jobs",
    "membership",
    "protocol",
    "queues",
    "repair",
    "replica",
    "runs",
    "search",
    "uploads",
    "watch",
)
SIZE = re.compile(r"[A-Z_]*(MAX|BYTES|KEYS|JOBS)")
TIME = re.compile(r"(^|_)M?S(_|$)")


@pytest.mark.heavy
@pytest.mark.parametrize(
    "seed", [pytest.param(n, marks=pytest.mark.smoke if n <= 3 else pytest.mark.long) for n in range(1, 61)]
)
def test_swarm_seeds_pass(seed):
    report = run_swarm(seed)
    assert not report.findings, str(report)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(1, 13))
def test_scans_match_the_model_while_random_keys_come_and_go(seed):
    """The seeds have one to six nodes. Dead keys become sparse ranges at once, and these split and get evicted."""
    small = {
        "replica.live_scan.DEAD_LEAST": 2,
        "replica.sparse_ranges.KEYS_MAX": 7,
        "replica.sparse_ranges.BYTES_MAX": 8000,
    }
    report = run_swarm(seed, kinds=[keys.come_and_go], constants=small)
    assert not report.findings, str(report)


@pytest.mark.heavy
def test_a_seed_replays():
    assert run_swarm(2).hash == run_swarm(2).hash != ""


@pytest.mark.long
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("mutant", MUTANTS)
def test_a_mutant_is_caught(mutant):
    assert hunt(mutant, kinds=MUTANTS[mutant], profile=PROFILES.get(mutant)) is not None


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("mutant", CHECKED)
def test_a_check_notices_its_mutant(mutant):
    check, kinds, incidents = CHECKED[mutant]
    needed = NEEDED_CONSTANTS.get(mutant)
    report = hunt(mutant, range(1, 41), profile=Calm.STEADY, kinds=kinds, incidents=incidents, constants=needed)
    assert report is not None, str(report)
    assert report.findings[0].check == check, str(report)


def test_most_seeds_draw_few_calls_and_each_writer_meets_each_reader():
    drawn = [mix.draw(seed) for seed in range(2000)]
    narrow = [set(kinds) for kinds in drawn if len(kinds) <= 6]
    assert len(narrow) > len(drawn) / 2
    for writer, reader in itertools.product(itertools.chain(*mix.WRITERS), mix.READS):
        assert any({writer, reader} <= kinds for kinds in narrow), (writer, reader)


def public_calls():
    """Yields (class, method name) for the async client and every async object that it returns."""
    exported = [getattr(client, name) for name in client.__all__ if not name.startswith("Sync")]
    for owner in filter(inspect.isclass, exported):
        methods = {name: inspect.getattr_static(owner, name) for name in dir(owner) if not name.startswith("_")}
        methods = {name: getattr(each, "__func__", each) for name, each in methods.items()}
        ours = {name: each for name, each in methods.items() if inspect.isfunction(each)}
        ours = {name: each for name, each in ours.items() if each.__module__.startswith("agi.")}
        if any(map(inspect.iscoroutinefunction, ours.values())):
            yield from ((owner, name) for name in ours)


@pytest.mark.timeout(600)
def test_the_mix_makes_every_public_call(monkeypatch):
    missing = {f"{owner.__name__}.{name}" for owner, name in public_calls()}
    assert {"DHTClient.put", "Queue.work", "Transaction.get", "Collection.search"} <= missing

    def recorded(name, function):
        @functools.wraps(function)
        def call(*args, **kwargs):
            missing.discard(name)
            return function(*args, **kwargs)

        return call

    for owner, name in list(public_calls()):
        method = inspect.getattr_static(owner, name)
        wrapped = recorded(f"{owner.__name__}.{name}", getattr(method, "__func__", method))
        monkeypatch.setattr(owner, name, wrapped if inspect.isfunction(method) else type(method)(wrapped))
    run_simulation(barriers.requeued_jobs, seed=0)  # Ranks must call in step, so they have a workload of their own.
    rare = {  # These calls are rare in the full mix, so kinds of their own run while they are missing.
        "Transaction.expect": [keys.put, keys.transact],
        "Value": [features.large],
        "Stream": mix.STREAMS,
        "JobHandle.answer": [jobs.run_agent],
        "RateLimit": [rate_limits.reserve],
    }
    for seed in range(1, 41):
        extra = [kinds for start, kinds in rare.items() if any(name.startswith(start) for name in missing)]
        for kinds in (mix.KINDS, [features.change_members], *extra):
            run_swarm(seed, Calm.STEADY, constants={}, kinds=kinds, incidents=IncidentPlan())
        if not missing:
            break
    assert not missing, "add these calls to a kind in lab/swarm/"


@pytest.mark.smoke
def test_every_size_constant_is_varied_or_exempt():
    found = set()
    for path in (path for package in SIMULATED for path in (PACKAGE / package).rglob("*.py")):
        module = ".".join(path.relative_to(PACKAGE).with_suffix("").parts).removesuffix(".__init__")
        assigned = [node for node in ast.parse(path.read_text()).body if isinstance(node, ast.Assign)]
        names = [each.id for node in assigned for each in ast.walk(node.targets[0]) if isinstance(each, ast.Name)]
        found |= {f"{module}.{name}" for name in names if SIZE.fullmatch(name) and not TIME.search(name)}
    varied = {*constants.SIZES, *constants.LIMITS}
    assert sorted(found - varied - constants.EXEMPT) == [], "add these to a table in lab/swarm/constants.py"
    assert sorted(constants.EXEMPT - (found - varied)) == []


def test_constants_are_changed_everywhere_and_restored():
    from agi.core.dht import types
    from agi.core.dht.client.batching import flow_control

    before = types.BATCH_BYTES_MAX
    everything = {name: values[0] for name, values in (constants.SIZES | constants.TIMES | constants.LIMITS).items()}
    with knobs.applied(everything):
        assert types.BATCH_BYTES_MAX == flow_control.BATCH_BYTES_MAX == 512
    assert types.BATCH_BYTES_MAX == flow_control.BATCH_BYTES_MAX == before


def test_the_model_rejects_stale_lost_and_refused_values():
    now = [0.0]
    findings = []
    world = World(lambda: now[0], lambda check, text: findings.append(text), keys=1, span=1)

    def write(*, acknowledged=True):
        now[0] += 1
        value = world.value()
        begun = world.begin_write("k", value, "put")
        now[0] += 1
        if acknowledged:
            world.acknowledge("k", begun)
        return value

    def allowed(value):
        findings.clear()
        world.check_read("get", {"k": value}, ["k"], now[0] + 1)
        return not findings

    assert allowed(None)
    replaced = write()
    current = write()
    unknown = write(acknowledged=False)
    assert allowed(current)
    assert allowed(unknown)
    assert not any(map(allowed, (None, replaced, current + b"x", world.value())))
