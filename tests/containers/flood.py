"""Sends more large values concurrently than small nodes have memory for: flood.py ADDRESSES SECONDS.

Prints a count of each outcome. Exits on any error that is not a DHTError.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
import time
from collections import Counter

from agi.core.dht import DHTClient, DHTError

CALLERS = 64
VALUE_BYTES = 1 << 20
KEYS = 8


async def main(addresses: str, seconds: float) -> None:
    results: Counter[str] = Counter()
    value = os.urandom(VALUE_BYTES)
    async with DHTClient(timeout=5) as client:
        await client.connect(addresses.split(","))
        end = time.monotonic() + seconds

        async def call(caller: int) -> None:
            number = 0
            while time.monotonic() < end:
                number += 1
                try:
                    await client.put(f"{caller}-{number % KEYS}", value)
                    results["stored"] += 1
                except DHTError as error:
                    results[type(error).__name__] += 1

        await asyncio.gather(*(call(caller) for caller in range(CALLERS)))
    print(json.dumps(results))


asyncio.run(main(sys.argv[1], float(sys.argv[2])))
