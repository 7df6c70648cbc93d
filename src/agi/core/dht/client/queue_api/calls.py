"""The methods of `DHTClient` that open and list queues."""

from __future__ import annotations

from datetime import timedelta
from typing import Any, overload

from agi.core.dht.client.api.base import CallGroup
from agi.core.dht.client.api.queue_store import ClientQueueStore
from agi.core.dht.client.arguments import queue_timeout_s
from agi.core.dht.client.codecs import Codec
from agi.core.dht.client.jobs.manager import JobManager
from agi.core.dht.client.jobs.results import JobCodecs
from agi.core.dht.client.queue_api.queue import Queue
from agi.core.dht.client.type_variables import Body, Returned
from agi.core.dht.queues.admin import queue_names


class QueueCalls(CallGroup):
    """The job queue methods of `DHTClient`."""

    _queues: JobManager

    @overload
    def queue(
        self,
        name: str,
        *,
        lease: float | timedelta = 30.0,
        tries: int = 5,
        codec: None = None,
        result_codec: None = None,
    ) -> Queue[bytes, Any]: ...
    @overload
    def queue(
        self,
        name: str,
        *,
        lease: float | timedelta = 30.0,
        tries: int = 5,
        codec: Codec[Body],
        result_codec: None = None,
    ) -> Queue[Body, Body]: ...
    @overload
    def queue(
        self,
        name: str,
        *,
        lease: float | timedelta = 30.0,
        tries: int = 5,
        codec: None = None,
        result_codec: Codec[Returned],
    ) -> Queue[bytes, Returned]: ...
    @overload
    def queue(
        self,
        name: str,
        *,
        lease: float | timedelta = 30.0,
        tries: int = 5,
        codec: Codec[Body],
        result_codec: Codec[Returned],
    ) -> Queue[Body, Returned]: ...
    @overload
    def queue(
        self,
        name: str,
        *,
        lease: float | timedelta = 30.0,
        tries: int = 5,
        codec: Codec[Any] | None = None,
        result_codec: Codec[Any] | None = None,
    ) -> Queue[Any, Any]: ...
    def queue(
        self,
        name: str,
        *,
        lease: float | timedelta = 30.0,
        tries: int = 5,
        codec: Codec[Any] | None = None,
        result_codec: Codec[Any] | None = None,
    ) -> Queue:
        """Returns the job queue with this name. Any number of clients can add jobs to it and run them (docs/queue.md).

        A child process renews the lease while a job blocks the interpreter. Frozen executables, embedded interpreters
        and clients with a custom transport object have no such process, so their `lease` must exceed any blocking call.

        The queue's keys start with `queue:NAME:`, where the name is percent-encoded except for ASCII letters, digits,
        spaces and `_.-~/@+=,`. The nodes remove a queue without jobs or workers a day after its last use.

        `lease` and `tries` apply to the jobs that this object takes, whoever has added them.

        A codec is called from one thread at a time, so do slow work, such as a download, in the job itself. A result
        that it rejects, for example with ValueError or TypeError, fails the job without a retry. After other errors,
        the worker keeps trying to encode the same value for 2 s. If the value contains a file, an iterator or over a
        million objects, the job is retried instead.

        Args:
            lease: if a worker crashes, its jobs are redelivered after about this many seconds.
            tries: a job moves to the dead-letter queue after this many failed attempts, including worker crashes.
            codec: converts bodies and results, such as Json(Model), Arrays() or TEXT. Producers and workers must agree
                on it. Without one, a body is bytes, and a result is bytes or a value that MessagePack stores.
            result_codec: converts the results instead, if they have another type than the bodies. Without it, reading
                a result raises InvalidValue if the type of the bodies would drop some of its fields.

        Raises InvalidKey, InvalidTTL, InvalidRequest.
        """
        return Queue(self._queues, name, lease=lease, tries=tries, codecs=JobCodecs(codec, result_codec))

    async def queues(self, prefix: str = "") -> list[str]:
        """Returns the sorted names of the job queues that start with `prefix`."""
        store = ClientQueueStore(self._queues.client, queue_timeout_s(), self._queues.later, self._queues.traffic)
        return await queue_names(store, prefix)


def manager_of(client: QueueCalls) -> JobManager:
    return client._queues
