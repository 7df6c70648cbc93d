"""Right and wrong programs for type checkers, which must report exactly the lines that end in `# wrong`.

Nothing runs this file.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, assert_type

import agi.core.dht
from agi.core.dht import (
    TEXT,
    Codec,
    Consistency,
    DeadJob,
    DHTClient,
    Job,
    JobHandle,
    Json,
    MappingView,
    MessagePack,
    OutcomeUnknown,
    Queue,
    QueueStatus,
    SyncDHTClient,
    SyncJob,
    SyncJobHandle,
    SyncLock,
    SyncQueue,
)

# isort: split
from agi.core.dht import OutcomeUnkown  # wrong
from agi.core.dht.client import DHTCleint  # wrong
from agi.core.dht.storage import MemoryBakend  # wrong
from agi.core.dht.testing import SimClustre  # wrong

MISSPELT = [OutcomeUnkown, DHTCleint, MemoryBakend, SimClustre]


@dataclass
class Note:
    text: str


def package(error: OutcomeUnknown) -> None:
    assert_type(agi.core.dht.__version__, str)
    assert_type(error.message, str)


def codecs(client: SyncDHTClient) -> None:
    untyped = client.map("note:", codec=Json())
    untyped["a"] = {"text": "anything"}
    optional = client.map("note:", codec=Json(Note | None))
    optional["a"] = None
    assert_type(client.map("note:", codec=Json(Note)), MappingView[Note])
    assert_type(client.map("note:", codec=MessagePack(Note)), MappingView[Note])
    assert_type(client.map("count:", codec=Json(dict[str, int]))["a"], dict[str, int])
    client.map("note:", codec=Json(Note))["a"] = 3  # wrong


def length(note: Note) -> int:
    return len(note.text)


def blocking_queues(client: SyncDHTClient, maybe: Codec[Note] | None) -> None:
    assert_type(client.queue("q"), SyncQueue[bytes, Any])
    assert_type(client.queue("q", codec=TEXT), SyncQueue[str, str])
    assert_type(client.queue("q", result_codec=TEXT), SyncQueue[bytes, str])
    client.queue("q", codec=Json()).add({"anything": 1})
    client.queue("q", codec=maybe).add(Note("a"))
    client.queue("q", codec=Json(Note)).work(length)  # A job from `add` has no result.
    client.queue("q", codec=TEXT).work(length)  # wrong
    client.queue("q").add("text")  # wrong

    queue = client.queue("q", codec=Json(Note), result_codec=Json(int))
    assert_type(queue.submit(Note("a")).result(), int)
    assert_type(queue.map([Note("a")]), Iterator[int])
    assert_type(next(queue.as_completed(queue.submit_many([Note("a")]))).result(), int)
    assert_type(queue.current_job().body, Note)
    assert_type(queue.status(), QueueStatus)
    assert_type(next(queue.dead()), DeadJob)
    queue.work(length)
    queue.work(print)
    queue.add(3)  # wrong
    queue.add_many([3])  # wrong
    queue.current_job().done("text")  # wrong


async def asyncio_queues(client: DHTClient) -> None:
    async def right(note: Note) -> int:
        return len(note.text)

    async def wrong(text: str) -> int:
        return len(text)

    queue = client.queue("q", codec=Json(Note), result_codec=Json(int))
    assert_type(await (await queue.submit(Note("a"))).result(), int)
    assert_type(await anext(queue.map([Note("a")])), int)
    assert_type(await queue.take(), Job[Note, int] | None)
    await queue.work(right)
    await client.queue("q", codec=Json(Note)).work(right)
    await queue.work(wrong)  # wrong
    await queue.submit(3)  # wrong


async def annotations_without_arguments(client: DHTClient, blocking: SyncDHTClient, job: Job, other: SyncJob) -> None:
    queue: Queue = client.queue("q", codec=TEXT)
    handle: JobHandle = await queue.submit(job.body)
    sync_queue: SyncQueue = blocking.queue("q")
    sync_handle: SyncJobHandle = sync_queue.submit(other.body)
    codec: Json = Json(Note)
    print(handle, sync_handle, codec)


def released_names_of_internals(client: DHTClient, lock: SyncLock, error: OutcomeUnknown) -> None:
    print(client.closed_by)  # wrong
    lock.acquire(wait=True)  # wrong
    error.to_wire()  # wrong
    Consistency.QUORUM.needed(3)  # wrong
