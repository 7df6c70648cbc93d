"""The programs that the upgrade guide's steps concern. They run with the released package or with today's, whichever is
on the path. `python programs.py FUNCTION ARGUMENT...` prints the result as JSON, or the name of the error."""

from __future__ import annotations

import asyncio
import json
import sys

from agi.core.dht import DHTClient, DHTError, SyncDHTClient
from agi.core.dht.integrations.journal import SMALL_BYTES, Journal

TIMEOUT_S = 60.0
LONG_MESSAGE = b"." * (SMALL_BYTES + 1)
"""It is stored as a chunk, under `journal:`."""


def notify(body: str, if_changed: str = "") -> str:
    """Submits a job whose key deduplicates varying bodies, and returns the body that has run."""
    with SyncDHTClient.open(timeout=TIMEOUT_S) as client:
        queue = client.queue("mail")
        job = queue.submit(body.encode(), key="order 7", **_option(if_changed))
        queue.work(lambda body: body, idle=0)
        return job.result(TIMEOUT_S).decode()


def campaign(words: str, if_changed: str = "") -> str:
    """Capitalizes each word in a job, and joins them in another."""
    with SyncDHTClient.open(timeout=TIMEOUT_S) as client:
        queue = client.queue("film")
        bodies = words.encode().split()
        parts = queue.submit_many(bodies, keys=[f"part {n}" for n in range(len(bodies))], **_option(if_changed))
        whole = queue.submit(b"join", key="whole", after=parts, **_option(if_changed))

        def run(body: bytes) -> bytes:
            if body == b"join":
                return b" ".join(part.result() for part in queue.current_job().dependencies())
            return body.upper()

        queue.work(run, idle=0)
        return whole.result(TIMEOUT_S).decode()


def gather(rank: str) -> list[str]:
    with SyncDHTClient.open(timeout=TIMEOUT_S) as client:
        values = client.all_gather("ranks", rank.encode(), rank=int(rank), size=2, timeout=TIMEOUT_S)
        return [value.decode() for value in values]


def converse(user: str) -> int:
    """Appends a long message to a conversation, as the integrations do, and returns how many it then reads back."""

    async def append_and_read() -> int:
        async with DHTClient(timeout=TIMEOUT_S) as client:
            await client.connect()
            journal = Journal(client, f"{user}:chat")
            await journal.append([LONG_MESSAGE])
            return (await journal.newest()).count(LONG_MESSAGE)

    return asyncio.run(append_and_read())


def read(key: str) -> bool:
    with SyncDHTClient.open(timeout=TIMEOUT_S) as client:
        return client.get(key) is not None


def _option(if_changed: str) -> dict[str, str]:
    return {"if_changed": if_changed} if if_changed else {}


if __name__ == "__main__":
    try:
        result = globals()[sys.argv[1]](*sys.argv[2:])
    except DHTError as error:
        result = type(error).__name__
    sys.stdout.write(json.dumps(result) + "\n")
