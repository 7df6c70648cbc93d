"""Eight node processes. One is killed, one is frozen for a while, and one is stopped. The test compares the others'
view of them."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Iterable
from pathlib import Path

from waiting import HANG_S, until

from agi.core.dht.client import DHTClient
from agi.core.dht.local import LocalCluster
from agi.core.dht.types import MemberStatus


async def _until_held(client: DHTClient, wanted: dict[str, str], *, by: Iterable[str]) -> None:
    """Waits until all these nodes see the members in these states."""
    loop = asyncio.get_running_loop()
    began = loop.time()
    by = list(by)
    while True:
        status = await client.status()
        held = {
            name: {
                other: status[name].get("peers", {}).get(other, {}).get("status") for other in wanted if other != name
            }
            for name in by
        }
        if all(held[name] == {o: s for o, s in wanted.items() if o != name} for name in by):
            return
        assert loop.time() - began < HANG_S, held
        await asyncio.sleep(0.05)


async def test_killed_paused_and_stopped_processes_are_detected(tmp_path: Path) -> None:
    async with (
        LocalCluster(8, tmp_path, storage="memory", settings={"health.preset": "local"}) as cluster,
        DHTClient(timeout=10) as client,
    ):
        heard: list[tuple[str, MemberStatus]] = []
        client.on_member_status(lambda member, status: heard.append((member, status)))
        await client.connect(cluster.addresses)
        everybody = [f"n{i}" for i in range(8)]
        await _until_held(client, dict.fromkeys(everybody, "ALIVE"), by=everybody)

        await cluster.kill(7)
        others = everybody[:7]
        await _until_held(client, {"n7": "DEAD"}, by=others)  # A TCP timeout would take far longer than HANG_S.
        await client.put("k", b"v")
        assert await client.get("k") == b"v"

        cluster.node(6).process.send_signal(signal.SIGSTOP)
        others = everybody[:6]
        await _until_held(client, {"n6": "DEAD", "n7": "DEAD"}, by=others)
        await client.put("k", b"w")
        cluster.node(6).process.send_signal(signal.SIGCONT)
        await _until_held(client, dict.fromkeys(everybody[:7], "ALIVE"), by=everybody[:7])

        assert await cluster.stop_node(5) == 0
        others = [name for name in everybody[:7] if name != "n5"]
        await _until_held(client, {"n5": "LEFT", "n6": "ALIVE"}, by=others)
        await until(lambda: ("n7", MemberStatus.DEAD) in heard, "the client, which asks every 2 s, hears of the death")
        logs = "".join(cluster.log(i).read_text() for i in range(5))
        assert '"member": "n5", "status": "DEAD"' not in logs
