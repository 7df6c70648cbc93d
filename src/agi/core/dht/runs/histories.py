"""The history of a run: what its `step`, `gather` and `ask` calls have returned (J22).

It is a field of the job's record, so it shares the record's fence, lifetime and place in a dump. The field holds the
last bytes of the encoded calls, and names the immutable chunks that hold the others (runs/history_parts.py).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Literal, NamedTuple, TypeAlias

import msgspec
from msgspec.structs import replace

from agi.core.dht.jobs.records import History, OpenQuestion

CALLS_MAX = 20_000
HISTORY_BYTES_MAX = 64 * 1024 * 1024
"""Each start of a run reads its whole history, and repeats its calls."""
QUESTIONS_MAX = 32
INLINE_BYTES = 512
FOLD = 32
"""This many chunk ids move to an index chunk, whose id then comes first. With QUESTIONS_MAX and INLINE_BYTES, this
keeps a record small enough for a watch's report, and for a full store."""
CHUNK_BYTES = 1024 * 1024
DATA, INDEX = b"\0", b"\1"
"""The first byte of a chunk's id."""

CallKind: TypeAlias = Literal["step", "gather", "ask"]


class Outcome(NamedTuple):
    """A stored value, or the text of a failure."""

    kind: Literal["bytes", "msgpack", "failed", "cancelled"]
    value: bytes

    @property
    def is_failure(self) -> bool:
        return self.kind in ("failed", "cancelled")


class Call(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=0):
    """The state of one call. If a name has several entries, the last one counts.

    Attributes:
        outcomes: one for each child of a `gather`, and otherwise a single one. None stands for an unknown outcome, or
            for a failure that is to be retried.
        digest: the digest of the children's bodies, or of the question's payload.
        ids: the children's ids, or the question's id.
        queue: the children's queue.
    """

    name: str
    kind: CallKind
    outcomes: list[Outcome | None]
    digest: bytes = b""
    ids: list[bytes] = []
    queue: str = ""

    @property
    def has_ended(self) -> bool:
        return None not in self.outcomes

    @property
    def failures(self) -> list[Outcome]:
        return [each for each in self.outcomes if each is not None and each.is_failure]

    @property
    def awaited_children(self) -> list[bytes]:
        if self.kind != "gather":
            return []
        return [child for child, outcome in zip(self.ids, self.outcomes, strict=True) if outcome is None]

    def without_failures(self) -> Call:
        return replace(self, outcomes=[None if each is None or each.is_failure else each for each in self.outcomes])


class Answer(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=1):
    """The entry that closes a question. It can be written without reading the history."""

    question: bytes
    outcome: Outcome


class Prompt(NamedTuple):
    """What a question shows."""

    name: str
    payload: Outcome


def extended(
    history: History, entries: Sequence[Call | Answer], new_id: Callable[[], bytes], asked: Sequence[OpenQuestion] = ()
) -> tuple[History, dict[bytes, bytes]]:
    """Returns the history with these entries and questions, and the chunks to store before it, by their ids."""
    added = b"".join(map(encode, entries))
    tail = history.tail + added
    ids = [*history.chunks]
    chunks = {}
    if len(tail) > INLINE_BYTES:
        for start in range(0, len(tail), CHUNK_BYTES):
            if len(ids) >= FOLD:
                index = INDEX + new_id()
                chunks[index] = encode(ids)
                ids = [index]
            ids.append(DATA + new_id())
            chunks[ids[-1]] = tail[start : start + CHUNK_BYTES]
        tail = b""
    closed = {each.question for each in entries if isinstance(each, Answer)}
    questions = [*(each for each in history.questions if each.id not in closed), *asked]
    count = history.count + len(entries)
    return History(history.run, history.seen, count, history.size + len(added), ids, tail, questions), chunks


def calls_in(history: History, chunks: Iterable[bytes]) -> dict[str, Call]:
    """Returns the calls by name, in the order of their first entries, given the data chunks in order."""
    array_header = b"\xdd" + history.count.to_bytes(4)
    entries = _decode_entries(b"".join([array_header, *chunks, history.tail]))
    answers = {each.question: each.outcome for each in entries if isinstance(each, Answer)}
    calls = {each.name: each for each in entries if isinstance(each, Call)}
    for name, call in calls.items():
        if call.kind == "ask":
            calls[name] = replace(call, outcomes=[answers.get(call.ids[0])])
    return calls


encode = msgspec.msgpack.Encoder().encode
decode_index = msgspec.msgpack.Decoder(list[bytes]).decode
decode_prompt = msgspec.msgpack.Decoder(Prompt).decode
_decode_entries = msgspec.msgpack.Decoder(list[Call | Answer]).decode
