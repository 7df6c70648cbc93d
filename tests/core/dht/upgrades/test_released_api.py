"""Everything that the released versions offer is still there and takes the same calls.

`VERSION/offered.yaml` lists it, and `describe.py` describes today's version. Additions are free. Anything on which a
program, a script or a dashboard may rely must stay.
"""

from __future__ import annotations

import functools
from typing import Any

import pytest
import yaml
from upgrades import describe
from upgrades.lost import lost, refused
from upgrades.unpacked import HERE, VERSIONS

pytestmark = pytest.mark.heavy

OFFERED: dict[str, dict[str, Any]] = {
    version: yaml.load((HERE / version / "offered.yaml").read_text("utf-8"), yaml.CSafeLoader) for version in VERSIONS
}

MEANT = {
    "dht.network.host: default: was '127.0.0.1', is 'auto'",
    "agi.core.dht.testing: SimStore: votes_later is gone",
    "subscriber_not_judged is gone",
    "agi.core.dht: DHTClient: connect: timeout was 10.0 unless told, is None",
    "agi.core.dht: SyncDHTClient: connect: timeout was 10.0 unless told, is None",
}
"""No user of the released version notices these differences. `auto` is 127.0.0.1 wherever such a node could start at
all. `votes_later` was always False in a simulation. `subscriber_not_judged` was a debug message about a check that can
no longer fail. A connect timeout of None is 10 s, unless AGI_DHT_TIMEOUT is longer."""

CALLS = {"leave": 600, "recover": 600, "remove": 600, "set_weight": 600, "wait_healthy": 60, "wait_replaced": 600}
COMMANDS = {"leave": 600, "remove": 600, "topology recover": 600, "wait-healthy": 60, "weight": 600}
WITHOUT_PROGRESS_S = {
    **{f"agi.core.dht: {kind}DHTClient: {name}: timeout": CALLS[name] for kind in ("", "Sync") for name in CALLS},
    **{f"agi-dht {name}: {option}": COMMANDS[name] for option in ("wait", "timeout") for name in COMMANDS},
    "agi-dht serve: leave_timeout": 600,
    "python -m agi.core.dht.server: leave_timeout": 600,
}
"""These defaults count only the time without progress, so every wait that used to succeed still does."""
MEANT |= {f"{name} was {seconds:.1f} unless told, is None" for name, seconds in WITHOUT_PROGRESS_S.items()}


@pytest.mark.parametrize("part", describe.STILL)
def test_released_api_is_still_available(part: str) -> None:
    # A call may have come between a log event's name and the logger.
    now = list(describe.texts()) if part == "log events" else describe.STILL[part]()
    takes = functools.cache(describe.takes)
    problems = []
    for version, offered in OFFERED.items():
        then = offered.get(part, {})
        if part == "settings":  # A range may have become wider.
            for key in then.keys() & now.keys():
                now[key]["takes"] = [text for text in then[key]["takes"] if takes(key, text)]
        problems += [f"{version}: {problem}" for problem in lost(then, now) if problem not in MEANT]
    assert not problems, "\n".join(problems)


@pytest.mark.heavy
@pytest.mark.long
@pytest.mark.timeout(300)
async def test_nodes_and_commands_still_output_every_released_field() -> None:
    now = await describe.running()
    problems = [
        problem
        for version, then in OFFERED.items()
        for part, shown in now.items()
        for problem in lost(then[part], shown, f"{version}: {part}: ")
    ]
    assert not problems, "\n".join(problems)


@pytest.mark.parametrize(
    ("then", "now", "problem"),
    [
        ("(key, *, ttl=None)", "(key, fence=None, *, ttl=None, **more)", None),
        ("(key)", "(key=None)", None),
        ("(key)", "async (key)", "was (key), is async (key)"),
        ("(key, value)", "(value, key)", "key is no longer argument 1"),
        ("(key, ttl=None)", "(key, *, ttl=None)", "ttl is no longer argument 2"),
        ("(key, *, ttl=None)", "(key, *, ttl)", "ttl was None unless told, is required"),
        ("(ttl=10)", "(ttl=20)", "ttl was 10 unless told, is 20"),
        ("(key)", "(key, value)", "value is new and required"),
        ("(key, value)", "(key)", "value is gone"),
        ("(*keys)", "(keys)", "*keys is gone"),
    ],
)
def test_incompatible_signature_change_is_reported(then: str, now: str, problem: str | None) -> None:
    assert next(refused(then, now), None) == problem


def test_removed_item_is_reported_with_its_path() -> None:
    then = {"metrics": {"dht_ready": {"labels": ["node"]}, "dht_keys": {}}}
    assert list(lost(then, {"metrics": {"dht_ready": {"labels": []}}})) == [
        "metrics: dht_ready: labels: node is gone",
        "metrics: dht_keys is gone",
    ]
