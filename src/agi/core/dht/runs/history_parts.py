"""Key layout of a run's history (runs/histories.py), whose manifest is the job's record.

queue+part:queue:NAME:~state:JOB:ID   a chunk of calls, an open question, or an index of earlier chunks
"""

from __future__ import annotations

from contextlib import suppress

from agi.core.dht.errors import InvalidRequest
from agi.core.dht.jobs.records import record_of
from agi.core.dht.parts import Parts
from agi.core.dht.parts.journals import RUN_MARK
from agi.core.dht.protocol.formats.chunk_keys import RUN_PREFIX, run_record_of
from agi.core.dht.queues.keys import KEYS, QueueKeys
from agi.core.dht.runs.histories import INDEX, decode_index


def chunk_key(record_key: str, chunk: bytes) -> str:
    return f"{RUN_PREFIX}{record_key}:{chunk.hex()}"


def chunk_prefix(keys: QueueKeys) -> str:
    """Returns the prefix of the chunks of all runs in a queue."""
    return RUN_PREFIX + keys.record("")


def job_of_chunk(key: str) -> str | None:
    """Returns the id of the job that a chunk belongs to, or None for any other key."""
    head = _head(key)
    return None if head is None else head.rpartition(":")[2]


def _head(part: str) -> str | None:
    head = run_record_of(part.encode(errors="replace"))
    return None if head is None else head.decode()


def _is_index(part: str) -> bool:
    return _head(part) is not None and part.rpartition(":")[2].startswith(INDEX.hex())


def _named(key: str, value: bytes) -> list[str]:
    if _is_index(key):
        return [chunk_key(_head(key) or "", each) for each in decode_index(value)]
    if (history := record_of(value).history if value.startswith(RUN_MARK) and ":~state:" in key else None) is None:
        return []
    return [chunk_key(key, each) for each in (*history.chunks, *(question.id for question in history.questions))]


def _describe(value: bytes) -> str:
    with suppress(InvalidRequest):  # The records of grouped jobs and of children have the same mark.
        if value.startswith(RUN_MARK) and record_of(value).history is not None:
            return "an unfinished run"
    return ""


CHUNKS = Parts(
    prefix=RUN_PREFIX,
    heads=KEYS,
    named=_named,
    head=_head,
    is_inner=_is_index,
    outlive_manifest=True,
    describe_if_unmovable=_describe,
)
