"""The console of a node follows the same access rules as its other ports."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from certificates import Certificates
from cluster import CLOCK, Cluster
from node.audit_witnesses_support import audited

from agi.core.dht.node.http.console import Console
from agi.core.dht.node.http.console_source import NodeSource
from agi.core.dht.node.http.server import PageRequest
from agi.core.dht.protocol.access import Principal
from agi.core.dht.protocol.roles import Role, RoleCommand, pack


@pytest.mark.real_time
@pytest.mark.parametrize("role", ["reader", "admin"])
async def test_the_console_lists_the_same_keys_as_a_client(role: str, tmp_path: Path) -> None:
    async with Cluster(1, factor=1, certificates=Certificates(tmp_path)) as cluster:
        admin = await cluster.client()
        await admin.put("k", b"v")
        await admin._core.live().query("n0", "access", pack(RoleCommand("set", "agent", Role(("a:",)))))
        request = PageRequest("/console/keys", "", {}, "127.0.0.1", Principal("dht", "user", "ann", (role,)))
        page = await Console(NodeSource(cluster.node(0)), CLOCK)(request)
        assert page is not None
        assert json.loads(page.body)["keys"] == [key async for key in admin.iterate_keys("")]


@pytest.mark.real_time
@pytest.mark.parametrize("view", ["key", "value", "jobs", "find", "groups", "steps", "children", "events"])
async def test_a_denied_read_is_counted_and_audited(view: str, tmp_path: Path) -> None:
    async with Cluster(
        1, factor=1, certificates=Certificates(tmp_path / "certs"), auditor=audited(tmp_path)
    ) as cluster:
        node = cluster.node(0)
        ann = Principal("dht", "user", "ann", ("agent",))
        request = PageRequest(
            f"/console/{view}", "key=plan&queue=plan&collection=plan&stream=plan", {}, "127.0.0.1", ann
        )
        page = await Console(NodeSource(node), CLOCK)(request)
        assert page is not None
        assert page.status == 403
        assert node.denials.total == 1
    lines = map(json.loads, (tmp_path / "n0/audit-000001.log").read_text("utf-8").splitlines())
    (denial,) = [line for line in lines if line.get("error") == "AccessDenied"]
    assert denial["who"] == "ann"
    assert "plan" in denial["keys"][0]
