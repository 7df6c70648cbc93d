"""Three node processes and a client that move large values by UCX, and the kill of one of them."""

from __future__ import annotations

import asyncio
import random
import signal
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from process_harness import held_ports, node

from agi.core.dht.client import DHTClient
from agi.core.dht.transport.ucx import Ucx, UcxUnusable


async def test_no_large_value_is_lost_with_a_killed_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    try:
        Ucx()
    except UcxUnusable as error:
        pytest.skip(f"{error} (make system-packages installs it)")
    monkeypatch.setenv("AGI_DHT_INSECURE", "1")
    settings = [
        "--insecure",
        "--set",
        "network.transport=ucx",
        "--set",
        "network.ucx_bytes_min=20000",
        "--set",
        "network.reuse_port=true",
    ]
    async with AsyncExitStack() as stack:
        ports = stack.enter_context(held_ports(3))
        peers = ",".join(f"127.0.0.1:{port}" for port in ports)
        nodes = await asyncio.gather(
            *(
                stack.enter_async_context(node(tmp_path, "--port", port, "--peers", peers, *settings, name=f"n{port}"))
                for port in ports
            )
        )
        client = await stack.enter_async_context(DHTClient(transport="ucx", unix=False, retry_unknown=True, timeout=10))
        await client.connect(peers, timeout=20)
        await client.wait_healthy(20)
        stored: dict[str, bytes] = {}

        async def write(caller: int) -> None:
            rng = random.Random(caller)
            for number in range(30):
                key = f"{caller}:{number % 5}"
                value = rng.randbytes(rng.choice((100, 30_000, 700_000)))
                await client.put(key, value)
                stored[key] = value
                assert await client.get(key) == value

        async with asyncio.TaskGroup() as callers:
            for caller in range(4):
                callers.create_task(write(caller))
            await asyncio.sleep(0.2)
            nodes[0].send(signal.SIGKILL)
        assert await client.get_many(stored) == stored
