"""Applications that use the integrations of the last release keep working."""

from __future__ import annotations

import yaml
from upgrades import describe
from upgrades.breaks import unexplained
from upgrades.lost import lost
from upgrades.unpacked import HERE

from lab.releases import RELEASE


def test_released_integrations_keep_their_signatures() -> None:
    then = yaml.safe_load((HERE / RELEASE / "drop_ins.yaml").read_text("utf-8"))
    assert then
    assert unexplained(lost(then, describe.python_names(describe.DROP_INS))) == []
