"""The soak: every kind of call runs through every interface, and wrong results and logged errors are findings."""

from __future__ import annotations

import asyncio

import pytest

from agi.core.dht import SyncDHTClient
from lab.soak import redis_port
from lab.soak.__main__ import main
from lab.soak.run import Soak
from lab.swarm import mix


@pytest.mark.heavy
def test_a_short_soak_makes_every_call_and_finds_nothing(tmp_path):
    soak = Soak(tmp_path, nodes=1, seconds=1.0, keys=300, seed=1)
    asyncio.run(soak.run())
    assert not soak.findings, str(soak)
    assert {kind.__name__ for kind in (*mix.KINDS, *redis_port.kinds_for(None))} <= set(soak.world.counts)
    assert all(soak.succeeded[interface] for interface in ("asyncio", "blocking", "redis"))


@pytest.mark.long
def test_a_wrong_result_fails_the_soak(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(SyncDHTClient, "get_many", lambda self, keys, timeout: dict.fromkeys(keys, b"never written"))
    assert main(["--nodes", "0", "--seconds", "0", "--keys", "60", "--seed", "1", "--folder", f"{tmp_path}/run"]) == 1
    assert "FAILED model (blocking): get_many" in capsys.readouterr().out


def test_errors_and_tracebacks_in_a_log_are_findings(tmp_path):
    log = tmp_path / "n0.log"
    soak = Soak(tmp_path, nodes=1, seconds=0.0, keys=6, seed=1)
    entries = [f'{{"level": "{level}", "event": "slow"}}' for level in ("info", "warning", "error")]
    log.write_text("\n".join([*entries, "Traceback (most recent call last):"]))
    soak.check_log(log)
    assert (soak.findings, soak.warnings) == ({"log": 2}, {"slow": 1})
