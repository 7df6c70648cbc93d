"""Key layout of a journal (integrations/journal.py).

KEY                     the manifest: MARK, then an encoded `JournalHead`. KEY can be any key
journal:{KEY}:{id}      a chunk: consecutive records, or a portion of one large record. The id ends with `r`
journal:{KEY}:{id}      an index: a manifest of older segments, such as the previous index. The id ends with `x`

Versions up to 0.8.3 write and collect only hexadecimal ids. They cannot see into an index, so such chunks are never
moved into one.

A large record spans several chunks, but versions before 0.7.0 only understand segments with one chunk. The manifest
therefore stores it as a sentinel segment without a chunk, at which those versions stop, followed by one segment per
chunk, so that they do not collect the chunks as orphans.
"""

from __future__ import annotations

import re
import secrets

import msgspec

from agi.core.dht.errors import StorageCorrupt
from agi.core.dht.parts import AmbiguousParts, Rename
from agi.core.dht.parts.escaping import escaped, unescaped
from agi.core.dht.runtime.decoders import msgpack_decoder

MARK = b"\0agi.dht.journal\1\0"
"""The magic prefix that identifies a manifest."""
RUN_MARK = MARK + b"\xc1"
"""Precedes the record of a job with a history (jobs/records.py). Version 0.18.0 would drop that history when it
writes the record, and leave its chunks out of a dump. It takes this for a damaged manifest, and so refuses both."""
CHUNK_PREFIX = "journal:"
_STOP = "large"
"""The id of a placeholder manifest entry that precedes the entries of a record split across several chunks. No chunk
has this id, so versions that cannot read such records stop there."""
RECORDS = "r"
INDEX = "x"
_CHUNK = re.compile(r"journal:(?P<key>[^:]+):[0-9a-f]{15}[0-9a-frx]", re.DOTALL)


class RecordRun(msgspec.Struct, array_like=True, frozen=True):
    """A segment of a journal: either the inline `records`, or the first `count` records of the chunk `id`.

    A large record has its own segment, whose `id` lists all of its chunk ids, separated by spaces. The segment of an
    index stands for all the records below it.
    """

    count: int
    size: int
    id: str = ""
    records: tuple[bytes, ...] = ()

    @property
    def ids(self) -> list[str]:
        return self.id.split()

    @property
    def is_index(self) -> bool:
        return self.id.endswith(INDEX)

    @property
    def fits_index(self) -> bool:
        return not self.id or self.id.endswith((RECORDS, INDEX))


class JournalHead(msgspec.Struct, array_like=True):
    """The manifest of a journal.

    Attributes:
        runs: the segments that hold all records, oldest first.
        done: the id of each recent writer's last update, which makes retries idempotent.
        note: opaque metadata that the journal's owner stores with it.
    """

    runs: list[RecordRun] = []
    done: list[bytes] = []
    note: bytes = b""


_encode = msgspec.msgpack.Encoder().encode
_decode = msgpack_decoder(JournalHead)
_decode_records = msgspec.msgpack.Decoder(list[bytes]).decode


def packed(head: JournalHead) -> bytes:
    """Encodes a manifest for storage."""
    if any(" " in run.id for run in head.runs):
        runs = [each for run in head.runs for each in (_parted(run) if " " in run.id else [run])]
        head = msgspec.structs.replace(head, runs=runs)
    return MARK + _encode(head)


def _parted(run: RecordRun) -> list[RecordRun]:
    """Converts the manifest entry of a record that spans several chunks into its stored form: a placeholder, then one
    entry per chunk. Each carries the record's full size."""
    return [RecordRun(1, run.size, _STOP), *(RecordRun(0, run.size, id) for id in run.ids)]


def opened(value: bytes | None) -> JournalHead:
    """Decodes a manifest. Returns an empty one if the key is absent. Raises StorageCorrupt."""
    if value is None:
        return JournalHead()
    if not value.startswith(MARK):
        raise StorageCorrupt("the journal's key holds a value that is not a journal; another application wrote it")
    try:
        head = _decode(value[len(MARK) :])
    except msgspec.MsgspecError as error:
        raise StorageCorrupt(f"cannot decode the manifest of a journal: {error}") from None
    if any(run.id == _STOP for run in head.runs):
        runs: list[RecordRun] = []
        for run in head.runs:
            if run.id and not run.count:
                runs[-1] = msgspec.structs.replace(runs[-1], id=f"{runs[-1].id} {run.id}".removeprefix(f"{_STOP} "))
            else:
                runs.append(run)
        head.runs = runs
    return head


def new_id(kind: str) -> str:
    return secrets.token_hex(8)[1:] + kind


def chunk_key(key: str, id: str) -> str:
    """Returns the key of the chunk with this id in the journal at `key`."""
    return f"{CHUNK_PREFIX}{escaped(key)}:{id}"


def named(key: str, head: JournalHead) -> list[str]:
    """Returns the keys of the chunks and indexes that a manifest references directly."""
    return [chunk_key(key, id) for run in head.runs for id in run.ids]


def _is_part(key: str, value: bytes | None) -> bool:
    """Returns whether a key under CHUNK_PREFIX is a chunk, an index or an integration's marker. Applications use
    hexadecimal ids too, such as timestamps, so a key with one is a chunk only if its value is a list of records."""
    if _CHUNK.fullmatch(key) is None:
        return key.startswith(CHUNK_PREFIX + ":")
    if key.endswith((RECORDS, INDEX)):
        return True
    try:
        return value is not None and bool(_decode_records(value))
    except msgspec.MsgspecError:
        return False


def _named(key: str, value: bytes) -> list[str]:
    if not value.startswith(MARK) or value.startswith(RUN_MARK):
        return []
    return named((_is_index(key) and _head(key)) or key, opened(value))


def _is_index(part: str) -> bool:
    return part.endswith(INDEX) and _CHUNK.fullmatch(part) is not None


def _head(part: str) -> str | None:
    found = _CHUNK.fullmatch(part)
    return found and unescaped(found["key"])


def _with_new_ids(key: str, value: bytes, rename: Rename) -> tuple[str, bytes]:
    def renamed_id(id: str) -> str:  # The last character is the chunk's kind, and stays.
        return rename(bytes.fromhex(id[:14])).hex() + id[14:]

    is_chunk = CHUNKS.has_part(key, value)
    if not is_chunk or _is_index(key):
        head = opened(value)
        head.runs = [msgspec.structs.replace(run, id=" ".join(map(renamed_id, run.ids))) for run in head.runs]
        value = packed(head)
    return key[:-16] + renamed_id(key[-16:]) if is_chunk else key, value


CHUNKS = AmbiguousParts(
    prefix=CHUNK_PREFIX,
    heads="",
    named=_named,
    head=_head,
    is_inner=_is_index,
    recognizes_part=_is_part,
    outlive_manifest=True,
    with_new_ids=_with_new_ids,
    is_movable=True,
)
