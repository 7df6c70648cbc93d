"""A LangGraph checkpointer."""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from datetime import timedelta
from typing import Any

from agi.core.dht.client import DHTClient, SyncDHTClient
from agi.core.dht.errors import InvalidValue
from agi.core.dht.integrations.cache_base import KeepsValues
from agi.core.dht.integrations.frameworks import needs
from agi.core.dht.integrations.langgraph.checkpoints import CheckpointStep, Found, History, StepPlace, Steps
from agi.core.dht.integrations.langgraph.leases import STORED
from agi.core.dht.integrations.langgraph.postgres_calls import PostgresCalls
from agi.core.dht.integrations.langgraph.writes import Typed, Write
from agi.core.dht.types import seconds_of

with needs("langgraph"):
    from langchain_core.runnables import RunnableConfig
    from langgraph.checkpoint.base import (
        WRITES_IDX_MAP,
        BaseCheckpointSaver,
        ChannelVersions,
        Checkpoint,
        CheckpointMetadata,
        CheckpointTuple,
        DeltaChannelHistory,
        get_checkpoint_metadata,
        writes_sort_key,
    )
    from langgraph.checkpoint.serde.base import SerializerProtocol


class DHTSaver(KeepsValues, PostgresCalls, BaseCheckpointSaver[str]):
    """Stores graph checkpoints, so that any machine can resume a thread.

        graph = builder.compile(checkpointer=DHTSaver.connect("localhost:7000"))

    Saving a checkpoint takes one batch and one conditional write, and loading the latest one takes three calls. A TTL
    adds a read to each. Loading a delta channel reads the checkpoints since its last snapshot, so `snapshot_frequency`
    bounds that cost. `delete_thread`, `copy_thread` and `prune` scan the thread's keys, and `delete_for_runs` those of
    all threads. `agi-dht dump langgraph:THREAD:` exports a thread.

    With a TTL, readers see all of a thread or none of it, and the id of an expired thread can be used again.
    Checkpoints renew the thread in the background. Closing the client, or exiting, waits up to five minutes for that.
    If the process is killed first, the next checkpoint renews the thread; without one, it expires as if the last run
    had not happened. If a thread expires during a run, the next checkpoint stores the whole state again, or raises
    InvalidRequest if the history of a delta channel is gone. If a saver without a TTL continues a thread, the thread no
    longer expires.

    If `prune` is interrupted, call it again.

    Args:
        client: a connected client, or None to use AGI_DHT_CONNECT (docs/integrations.md).
        prefix: the prefix of all keys.
        ttl_seconds: a thread expires after this long without a new checkpoint, or up to 35% later. An active thread
            keeps its whole history. None means no expiry. A thread adopts a changed value at its next checkpoint.
        serde: the serializer. Defaults to LangGraph's.
    """

    default_prefix = "langgraph:"
    _needs_quorum = True

    def __init__(
        self,
        client: DHTClient | SyncDHTClient | None = None,
        *,
        prefix: str | None = None,
        ttl_seconds: float | timedelta | None = None,
        serde: SerializerProtocol | None = None,
    ) -> None:
        KeepsValues.__init__(self, client, prefix=prefix, ttl_seconds=ttl_seconds)
        seconds = seconds_of(ttl_seconds)
        self._keys.ttl_seconds = seconds and seconds * STORED
        BaseCheckpointSaver.__init__(self, serde=serde)
        self._steps = Steps(self._keys)

    def get_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        found = self._wait(self._steps.find(*_checkpoint_address(config)))
        return found and self._to_checkpoint_tuple(found, config)

    async def aget_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        found = await self._run(self._steps.find(*_checkpoint_address(config)))
        return found and self._to_checkpoint_tuple(found, config)

    def get_delta_channel_history(
        self, *, config: RunnableConfig, channels: Sequence[str]
    ) -> Mapping[str, DeltaChannelHistory]:
        place = _place(config, _checkpoint_id(config) or "")
        return self._to_histories(self._wait(self._steps.history(place, channels)), channels, place)

    async def aget_delta_channel_history(
        self, *, config: RunnableConfig, channels: Sequence[str]
    ) -> Mapping[str, DeltaChannelHistory]:
        place = _place(config, _checkpoint_id(config) or "")
        return self._to_histories(await self._run(self._steps.history(place, channels)), channels, place)

    def list(
        self,
        config: RunnableConfig | None,
        *,
        filter: dict[str, Any] | None = None,
        before: RunnableConfig | None = None,
        limit: int | None = None,
    ) -> Iterator[CheckpointTuple]:
        for found in self._wait_each(self._iterate_matching(config, filter, before, limit), 1):
            yield self._to_checkpoint_tuple(found, config)

    async def alist(
        self,
        config: RunnableConfig | None,
        *,
        filter: dict[str, Any] | None = None,
        before: RunnableConfig | None = None,
        limit: int | None = None,
    ) -> AsyncIterator[CheckpointTuple]:
        async for found in self._run_each(self._iterate_matching(config, filter, before, limit), 1):
            yield self._to_checkpoint_tuple(found, config)

    def put(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        place = _place(config, checkpoint["id"])
        self._wait(self._steps.put(place, *self._serialize_step(place, config, checkpoint, metadata, new_versions)))
        return _config(place, config)

    async def aput(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        place = _place(config, checkpoint["id"])
        await self._run(
            self._steps.put(place, *self._serialize_step(place, config, checkpoint, metadata, new_versions))
        )
        return _config(place, config)

    def put_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        place = _place(config, config["configurable"]["checkpoint_id"])
        self._wait(self._steps.put_writes(place, self._serialize_writes(writes, task_id, task_path)))

    async def aput_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        place = _place(config, config["configurable"]["checkpoint_id"])
        await self._run(self._steps.put_writes(place, self._serialize_writes(writes, task_id, task_path)))

    def get_next_version(self, current: str | float | None, channel: None) -> str:
        """Returns a version that is unique across the thread's branches, because channel values are keyed by
        version."""
        number = 0 if current is None else int(str(current).partition(".")[0])
        return f"{number + 1:032}.{secrets.token_hex(8)}"

    def delete_thread(self, thread_id: str) -> None:
        self._wait(self._steps.delete_thread(_thread(thread_id)))

    async def adelete_thread(self, thread_id: str) -> None:
        await self._run(self._steps.delete_thread(_thread(thread_id)))

    def delete_for_runs(self, run_ids: Sequence[str]) -> None:
        self._wait(self._steps.drop(None, self._select_by_run(run_ids)))

    async def adelete_for_runs(self, run_ids: Sequence[str]) -> None:
        await self._run(self._steps.drop(None, self._select_by_run(run_ids)))

    def copy_thread(self, source_thread_id: str, target_thread_id: str) -> None:
        self._wait(self._steps.copy_thread(_thread(source_thread_id), _thread(target_thread_id)))

    async def acopy_thread(self, source_thread_id: str, target_thread_id: str) -> None:
        await self._run(self._steps.copy_thread(_thread(source_thread_id), _thread(target_thread_id)))

    def prune(self, thread_ids: Sequence[str], *, strategy: str = "keep_latest") -> None:
        self._wait(self._prune(thread_ids, strategy))

    async def aprune(self, thread_ids: Sequence[str], *, strategy: str = "keep_latest") -> None:
        await self._run(self._prune(thread_ids, strategy))

    async def _prune(self, thread_ids: Sequence[str], strategy: str) -> None:
        if strategy not in ("keep_latest", "delete"):
            raise ValueError(f"strategy must be 'keep_latest' or 'delete'; got {strategy!r}")
        for thread in map(_thread, thread_ids):
            if strategy == "delete":
                await self._steps.drop(thread, lambda steps: steps)
            else:
                await self._steps.prune(thread, self._select_older_steps)

    # Serialization runs in the caller's thread, so that it does not block the client's shared thread.

    def _serialize_step(
        self,
        place: StepPlace,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> tuple[CheckpointStep, dict[str, Typed], Callable[[], dict[str, Typed]], bool]:
        versions = checkpoint["channel_versions"]
        values = checkpoint["channel_values"]
        step = CheckpointStep(
            thread=place.thread,
            namespace=place.namespace,
            checkpoint=self.serde.dumps_typed(
                {name: value for name, value in checkpoint.items() if name != "channel_values"}
            ),
            metadata=self.serde.dumps_typed(get_checkpoint_metadata(config, metadata)),
            parent=_checkpoint_id(config),
            held={channel: versions[channel] for channel in values if channel in versions},
        )
        new = {name: self.serde.dumps_typed(values[name]) for name in new_versions if name in step.held}

        def all_values() -> dict[str, Typed]:
            return {name: new.get(name) or self.serde.dumps_typed(values[name]) for name in step.held}

        deltas = metadata.get("counters_since_delta_snapshot") or ()
        return step, new, all_values, any(name in versions and name not in values for name in deltas)

    def _serialize_writes(self, writes: Sequence[tuple[str, Any]], task: str, path: str) -> Sequence[Write]:
        return [
            Write(task, WRITES_IDX_MAP.get(channel, number), channel, path, self.serde.dumps_typed(value))
            for number, (channel, value) in enumerate(writes)
        ]

    def _to_checkpoint_tuple(self, found: Found, config: RunnableConfig | None) -> CheckpointTuple:
        place = found.place
        step = found.step
        checkpoint = self._deserialize(step.checkpoint, "the checkpoint", place)
        checkpoint["channel_values"] = {
            channel: self._deserialize(value, f"channel {channel!r}", place) for channel, value in found.values.items()
        }
        return CheckpointTuple(
            config=_config(place, config),
            checkpoint=checkpoint,
            metadata=self._deserialize(step.metadata, "the metadata", place),
            parent_config=None if step.parent is None else _config(place._replace(id=step.parent), config),
            pending_writes=[
                (write.task, write.channel, self._deserialize(value, f"a write to {write.channel!r}", place))
                for write, value in sorted(found.writes, key=lambda each: _order(each[0]))
            ],
        )

    def _to_histories(
        self, history: History, channels: Sequence[str], target: StepPlace
    ) -> dict[str, DeltaChannelHistory]:
        found: dict[str, DeltaChannelHistory] = {channel: {"writes": []} for channel in channels}
        for channel, value in history.seeds.items():
            found[channel]["seed"] = self._deserialize(value, f"the snapshot of channel {channel!r}", target)
        for place, writes in history.writes:
            for write, value in writes if len(writes) == 1 else sorted(writes, key=lambda each: _order(each[0])):
                restored = self._deserialize(value, f"a write to {write.channel!r}", place)
                found[write.channel]["writes"].append((write.task, write.channel, restored))
        return found

    def _deserialize(self, value: Typed, what: str, place: StepPlace) -> Any:
        try:
            return self.serde.loads_typed(value)
        except Exception as error:
            raise InvalidValue(
                f"{what} of checkpoint {place.id}, thread {place.thread!r}, cannot be restored: {error!r}. Was it "
                "stored with another `serde`, or another version of a class?"
            ) from error

    # --- selecting checkpoints

    def _iterate_matching(
        self,
        config: RunnableConfig | None,
        wanted: Mapping[str, Any] | None,
        before: RunnableConfig | None,
        limit: int | None,
    ) -> AsyncIterator[Found]:
        def fits(step: CheckpointStep) -> bool:
            metadata = self.serde.loads_typed(step.metadata) if wanted else {}
            return all(metadata.get(name) == value for name, value in (wanted or {}).items())

        thread = namespace = checkpoint = None
        if config is not None:
            thread = _thread(config["configurable"]["thread_id"])
            checkpoint = _checkpoint_id(config)
            namespace = config["configurable"].get("checkpoint_ns")
        return self._steps.iterate(thread, namespace, checkpoint, _checkpoint_id(before), limit, fits)

    def _select_by_run(self, run_ids: Iterable[str]) -> Callable[[Mapping[str, CheckpointStep]], Iterable[str]]:
        runs = {*run_ids}
        return lambda steps: [
            name for name in steps if self.serde.loads_typed(steps[name].metadata).get("run_id") in runs
        ]

    def _select_older_steps(self, steps: Mapping[str, CheckpointStep]) -> Iterable[str]:
        """Selects the checkpoints to prune: all except the newest, and those of its ancestors that LangGraph needs to
        rebuild its delta channels."""
        name = max(steps)
        metadata = self.serde.loads_typed(steps[name].metadata)
        written = self.serde.loads_typed(steps[name].checkpoint)["channel_versions"]
        missing = written.keys() & metadata.get("counters_since_delta_snapshot", ())
        kept = set()
        while step := steps.get(name):
            kept.add(name)
            missing -= step.held.keys()
            if not missing or step.parent is None:
                break
            name = step.parent
        return steps.keys() - kept


def steps_of(saver: DHTSaver) -> tuple[Steps, Callable[[Coroutine[Any, Any, Any]], Any]]:
    """Returns a saver's stored checkpoints, and the function that waits for a call on them."""
    return saver._steps, saver._wait  # noqa: SLF001  # Its class is in this module.


def _order(write: Write) -> Any:
    return writes_sort_key(write.path, write.task, write.index)


def _checkpoint_id(config: RunnableConfig | None) -> str | None:
    """An empty id is no id, as in LangGraph's own savers."""
    return (config and config["configurable"].get("checkpoint_id")) or None


def _checkpoint_address(config: RunnableConfig) -> tuple[str, str, str | None]:
    place = _place(config, "")
    return place.thread, place.namespace, _checkpoint_id(config)


def _thread(id: object) -> str:
    """Returns a thread id as a string. Lone surrogates are escaped, because UTF-8 cannot encode them."""
    return str(id).encode(errors="backslashreplace").decode()


def _place(config: RunnableConfig, checkpoint: str) -> StepPlace:
    configurable = config["configurable"]
    return StepPlace(_thread(configurable["thread_id"]), configurable.get("checkpoint_ns", ""), checkpoint)


def _config(place: StepPlace, requested: RunnableConfig | None) -> RunnableConfig:
    """Returns the config that identifies a checkpoint. It keeps the caller's thread id, which may be an int."""
    thread = requested["configurable"]["thread_id"] if requested else place.thread
    return {"configurable": {"thread_id": thread, "checkpoint_ns": place.namespace, "checkpoint_id": place.id}}
