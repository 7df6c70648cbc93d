"""Everything that the last release documents is still there and takes the same calls, except for `breaks.py`.

`VERSION/offered.yaml` lists it, and `describe.py` describes today's version. Additions are free. Anything on which a
program, a script or a dashboard may rely must stay.
"""

from __future__ import annotations

import pytest
import yaml
from upgrades import describe
from upgrades.breaks import BREAKS, unexplained
from upgrades.lost import lost, refused
from upgrades.unpacked import HERE

from lab.releases import RELEASE, ROOT

OFFERED = yaml.load((HERE / RELEASE / "offered.yaml").read_text("utf-8"), yaml.CSafeLoader)


@pytest.mark.heavy
@pytest.mark.parametrize("part", describe.STILL)
def test_released_api_is_still_available(part: str) -> None:
    # A call may have come between a log event's name and the logger.
    now = list(describe.texts()) if part == "log events" else describe.STILL[part]()
    then = OFFERED[part]
    if part == "settings":  # A range may have become wider.
        for key in then.keys() & now.keys():
            now[key]["takes"] = [text for text in then[key]["takes"] if describe.takes(key, text)]
    assert unexplained(lost(then, now)) == []


@pytest.mark.heavy
@pytest.mark.long
@pytest.mark.timeout(300)
async def test_nodes_and_commands_still_output_every_released_field() -> None:
    now = await describe.running()
    assert unexplained(lost({part: OFFERED[part] for part in now}, now)) == []


def test_every_deliberate_break_has_its_line_in_the_changelog() -> None:
    since_release = (ROOT / "CHANGELOG.md").read_text("utf-8").partition(f"\n## {RELEASE}\n")[0].replace("**", "")
    assert [each.changelog for each in BREAKS if f"\n- {each.changelog}" not in since_release] == []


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
