"""Applications that use the integrations of a released version keep working."""

from __future__ import annotations

import pytest
import yaml
from upgrades import describe
from upgrades.lost import lost
from upgrades.unpacked import HERE

MEANT = {
    "agi.core.dht.integrations.joblib: Results: key is gone",
    "agi.core.dht.integrations.openai_agents: DHTSession: made by: session_id was '' unless told, is None",
}
"""No application can notice these changes: only the joblib integration creates `Results`, and a session without an id
was always refused."""


@pytest.mark.parametrize("version", ["0.6.1", "0.7.1"])
def test_released_integrations_keep_their_signatures(version: str) -> None:
    then = yaml.safe_load((HERE / version / "drop_ins.yaml").read_text("utf-8"))
    assert then
    assert set(lost(then, describe.python_names(describe.DROP_INS))) <= MEANT
