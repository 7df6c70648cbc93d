"""Copies the threads of another LangGraph checkpointer into a cluster:

    python -m agi.core.dht.integrations.langgraph.moving checkpoints.sqlite --connect localhost:7000
    python -m agi.core.dht.integrations.langgraph.moving postgresql://localhost/agents

The command copies serialized values byte for byte, and does not modify the source. It is idempotent, because it
overwrites what it copied before. Running this module as `python -m agi.core.dht.integrations.langgraph.migrate` is
equivalent.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Iterable

import click

from agi.core.dht.errors import BatchError, InvalidRequest, InvalidValue, printable
from agi.core.dht.integrations.frameworks import needs
from agi.core.dht.integrations.langgraph.checkpoints import CheckpointStep, Copy, StepPlace, Version
from agi.core.dht.integrations.langgraph.saver import DHTSaver, steps_of
from agi.core.dht.integrations.langgraph.source_tables import Tables, open_tables
from agi.core.dht.integrations.langgraph.writes import Typed, Write
from agi.core.dht.runtime.entry_point import run

with needs("langgraph"):
    from langgraph.checkpoint.base import WRITES_IDX_MAP, BaseCheckpointSaver, CheckpointTuple, get_checkpoint_id

BATCH_CHECKPOINTS = 64
BATCH_BYTES = 4 << 20


def copy_threads(source: BaseCheckpointSaver[str], target: DHTSaver, thread_id: str | None = None) -> int:
    """Copies all checkpoints, or those of one thread, with their pending writes. Returns the number of checkpoints.

    It works with any saver, but reads values with the source's serializer and writes them with the target's. Call it
    from the application, where the classes of the state can be imported.
    """
    listed = source.list(None if thread_id is None else {"configurable": {"thread_id": thread_id}})
    return _store(target, (_serialized(found, target) for found in listed))


def _serialized(found: CheckpointTuple, target: DHTSaver) -> Copy:
    dumps = target.serde.dumps_typed
    config = found.config["configurable"]
    place = StepPlace(str(config["thread_id"]), config.get("checkpoint_ns", ""), found.checkpoint["id"])
    checkpoint = dict(found.checkpoint)
    values = {channel: dumps(value) for channel, value in checkpoint.pop("channel_values").items()}
    writes = []
    counts = Counter[str]()
    for position, (task, channel, value) in enumerate(found.pending_writes or ()):
        # Savers sort writes by their task's path but do not return it. The position keeps that order.
        writes.append(Write(task, WRITES_IDX_MAP.get(channel, counts[task]), channel, f"{position:08}", dumps(value)))
        counts[task] += channel not in WRITES_IDX_MAP
    parent = get_checkpoint_id(found.parent_config) if found.parent_config else None
    return Copy(place, parent, dumps(checkpoint), dumps(found.metadata), checkpoint["channel_versions"], values, writes)


def _store(target: DHTSaver, copies: Iterable[Copy]) -> int:
    """Stores checkpoints, which come newest first, and returns their number. The heads are written last, so that a
    graph never resumes from a checkpoint whose history is incomplete."""
    steps, wait = steps_of(target)
    digests: dict[tuple[str, str, str, Version], bytes] = {}
    heads: dict[tuple[str, str], StepPlace] = {}
    batch: list[tuple[StepPlace, CheckpointStep, dict[str, Typed], list[Write]]] = []
    count = size = 0
    for copy in copies:
        thread, namespace, _ = place = copy.place
        stored = {}
        new = {}
        for channel, value in copy.values.items():
            digest = hashlib.sha256(b"%b\0%b" % (value[0].encode(), value[1])).digest()
            version = copy.versions.get(channel, "")
            # A source that stores whole checkpoints may have several values for a version. The newest is stored under
            # the version itself, where the thread's next checkpoint expects it.
            if digests.get((thread, namespace, channel, version), digest) != digest:
                version = f"{version}~{digest[:16].hex()}"
            if (thread, namespace, channel, version) not in digests:
                digests[thread, namespace, channel, version] = digest
                new[channel] = value
            stored[channel] = version
        step = CheckpointStep(thread, namespace, copy.checkpoint, copy.metadata, copy.parent, stored)
        batch.append((place, step, new, copy.writes))
        heads[thread, namespace] = max(place, heads.get((thread, namespace), place))
        count += 1
        size += sum(len(value[1]) for value in (*new.values(), *(write.value for write in copy.writes)) if value)
        if len(batch) == BATCH_CHECKPOINTS or size > BATCH_BYTES:
            wait(steps.put_copies(batch))
            batch = []
            size = 0
    wait(steps.put_copies(batch))
    for head in sorted(heads.values(), reverse=True):  # Subgraphs come before their parents.
        wait(steps.publish(head))
    return count


def _move_thread(tables: Tables, target: DHTSaver, thread: str) -> int:
    """Copies a thread and returns its number of checkpoints. Raises InvalidValue before it writes anything."""
    places = tables.places(thread)
    if not places:
        raise InvalidRequest(f"the source has no thread {thread!r}")
    steps, wait = steps_of(target)
    existing = wait(steps.ids(thread))
    if existing and existing.isdisjoint(place.id for place in places):
        raise InvalidValue("the target has a different thread with this id: delete it, or use another --prefix")
    for place in places:
        tables.read(place)
    return _store(target, map(tables.read, places))


@click.command()
@click.argument("source", metavar="FILE|URL")
@click.option("--connect", metavar="PLACE", help="A local directory or node addresses. Default: AGI_DHT_CONNECT.")
@click.option("--prefix", metavar="TEXT", help="The key prefix of the target DHTSaver.")
@click.option("--thread", metavar="ID", help="Copy only this thread.")
def main(source: str, connect: str | None, prefix: str | None, thread: str | None) -> None:
    """Copy the threads of LangGraph's SQLite or Postgres checkpointer.

    Exit code 26: some threads were left out. They are listed, and the others are copied.
    """
    copied = failed = 0
    with open_tables(source) as tables, DHTSaver.connect(connect, prefix=prefix) as target:
        for each in tables.threads() if thread is None else [thread]:
            try:
                copied += _move_thread(tables, target, each)
            except InvalidValue as error:
                failed += 1
                click.echo(f"failed: thread {each!r}: {printable(error.message)}", err=True)
    click.echo(f"copied {copied} checkpoints")
    if failed:
        click.echo(f"error: {failed} of the threads could not be copied; see above", err=True)
        raise click.exceptions.Exit(BatchError.exit_code)


if __name__ == "__main__":
    raise SystemExit(run(main, None, name="python -m agi.core.dht.integrations.langgraph.migrate"))
