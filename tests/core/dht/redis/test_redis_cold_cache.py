"""A command is re-run after each chunk that it lacks, so it must change nothing before it has read them all."""

from __future__ import annotations

import random
from collections import Counter
from typing import Any

import pytest
from cluster import Cluster
from redis_callers import Caller, empty_cache, quiet

from agi.core.dht.protocol.formats.chunked_list import MEMBERS
from agi.core.dht.redis.engine.chunks import chunks_of
from agi.core.dht.redis.lua import worker
from agi.core.dht.redis.model import chunked_list
from agi.core.dht.redis.model.chunked_list import CHUNK_CACHE, ChunksMissing, NewChunks, Sequence
from agi.core.dht.redis.model.item import Item
from agi.core.dht.redis.model.keyset import LoadedKeys, perform
from agi.core.dht.redis.model.values import Stream, dump, load, sequences_in
from agi.core.dht.redis.resp.replies import RedisError, encode

LISTS = """
    RPUSH k n n n n n n | LPUSH k n n n n n n | RPUSHX k n | LPOP k | RPOP k n | LSET k i n | LINSERT k BEFORE n n
    LREM k i n | LTRIM k 1 -2 | LPOS k n RANK -1 | LRANGE k i i | LINDEX k i | LMOVE k k LEFT RIGHT | RPOPLPUSH k k
    LMPOP 2 k k RIGHT COUNT n | RENAME k k | COPY k k REPLACE
"""
STREAMS = """
    XADD k * f v | XADD k * f v | XADD k * f v | XADD k * f v | XADD k * f v | XADD k MINID O * f v
    XADD k MINID O N f v | XADD k MAXLEN 40 * f v | XTRIM k MINID O | XDEL k I I | XDEL k R | XRANGE k I + COUNT n
    XREAD COUNT n STREAMS k k I I | XSETID k N | XGROUP CREATE k g I MKSTREAM | XGROUP SETID k g I
    XREADGROUP GROUP g c COUNT n STREAMS k > | XREADGROUP GROUP g c NOACK STREAMS k > | XREADGROUP GROUP g c STREAMS k >
    XREADGROUP GROUP g c COUNT n STREAMS k k > > | XREADGROUP GROUP g c COUNT n STREAMS k I | XACK k g I I I
    XCLAIM k g c 0 I I I | XCLAIM k g c 0 I I FORCE LASTID I | XAUTOCLAIM k g c 0 I COUNT n | XPENDING k g
    XINFO STREAM k FULL | COPY k k REPLACE
"""


def request_of(rng: random.Random, form: str, now: int) -> list[bytes]:
    """Fills in a form. Of the stream ids, `O` is old, `I` any, `R` recent and `N` new."""
    choices: dict[str, Any] = {
        "k": "ab", "c": "xyz", "n": range(9), "i": range(-20, 20), "N": [f"{now}-1"],
        **{
            name: range(max(0, now - most), max(1, now - least))
            for name, least, most in (("O", 200, 400), ("I", 0, 200), ("R", 0, 20))
        },
    }  # fmt: skip
    return [str(rng.choice(choices.get(word, [word]))).encode() for word in form.split()]


def spilled(value: Any, chunks: dict[bytes, bytes]) -> Any:
    """Moves all but the shortest inline segments into chunks."""
    value = Sequence.of(value) if type(value) is list else value
    for runs in sequences_in(value):
        for run in [run for run in runs if run.level == MEMBERS and run.count > 2]:
            new = NewChunks([run], 16 if type(value) is Stream else 0)
            chunks.update(new.packed)
            new.put_in([runs])
    return load(dump(value))


def contents(value: Any) -> Any:
    if type(value) is not Stream:
        return value and value[:]
    groups = [
        (name, group.last, group.read, {who: (one.seen, Sequence(one.runs)[:]) for who, one in group.consumers.items()})
        for name, group in value.groups.items()
    ]
    return value.entries[:], value.last, value.added, value.deleted, groups


@pytest.mark.parametrize("text", [LISTS, STREAMS], ids=["lists", "streams"])
def test_chunked_values_with_a_cold_cache_behave_like_inline_ones(text: str) -> None:
    rng = random.Random(1)
    forms = [form for line in text.splitlines() for form in line.split("|") if form.strip()]
    inline, chunked = (LoadedKeys(0, "", {name: Item() for name in "ab"}) for _ in range(2))
    chunks: dict[bytes, bytes] = {}
    reruns: Counter[bytes] = Counter()

    def run(call: Any, *args: Any) -> Any:
        while True:
            try:
                return call(*args)
            except ChunksMissing as missing:
                CHUNK_CACHE.add({each: chunks[each] for each in missing.ids})
                reruns[request[0]] += call is perform
            except RedisError as error:
                return error

    for now in range(1, 2500):
        inline.now = chunked.now = now
        request = request_of(rng, rng.choice(forms), now)
        empty_cache()
        one, other = (encode(run(perform, loaded, request[0].decode(), request)) for loaded in (inline, chunked))
        assert one == other, request
        for name, item in chunked.changed.items():
            assert run(contents, item.value) == contents(inline.items[name].value), request
            chunked.items[name] = Item(item.value and spilled(item.value, chunks))
    assert len(+reruns) >= 12, reruns


async def test_a_command_may_need_more_chunks_than_the_cache_holds(monkeypatch: pytest.MonkeyPatch) -> None:
    def add_briefly(*args: Any) -> None:
        loads.append(args)
        assert len(loads) < 500, "a command keeps evicting its own chunks"
        add(CHUNK_CACHE, *args)

    loads: list[Any] = []
    add = type(CHUNK_CACHE).add
    ids = [f"{number}-0" for number in range(1, 13)]
    monkeypatch.setattr(type(CHUNK_CACHE), "add", staticmethod(add_briefly))
    monkeypatch.setattr(chunked_list, "CHUNK_BYTES", 1)
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        for each in ids:
            await ask(f"XADD s {each} f {'v' * 100_000}")
        await ask("XGROUP CREATE s g 0")
        await ask("XREADGROUP GROUP g c STREAMS s >")
        await quiet(ask)
        stored = await ask.client.get("s")
        chunks = CHUNK_CACHE.packed(chunks_of(load(stored)))
        monkeypatch.setattr(chunked_list, "CHUNKS_BYTES_MAX", 1)

        empty_cache()
        assert (await ask("XAUTOCLAIM s g d 0 0 JUSTID"))[1] == [each.encode() for each in ids]
        empty_cache()
        assert len((await ask("XREADGROUP GROUP g d STREAMS s 0"))[0][1]) == len(ids)
        empty_cache()
        text = b"return redis.call('xdel', 's', unpack(ARGV))"
        copies = {"s": worker.KeyCopy(stored)}
        work = worker.ScriptRequest(text, [], [each.encode() for each in ids], copies, "", 0, 2, False)
        assert worker.run(work, lambda names: {name: chunks[name] for name in names}).reply == b":12\r\n"

        empty_cache()
        monkeypatch.setattr(chunked_list, "PINNED_BYTES_MAX", 300_000)
        with pytest.raises(RedisError, match="may search at most"):
            await ask(f"XDEL s {' '.join(ids)}")
        assert await ask("XLEN s") == len(ids)
        assert not CHUNK_CACHE.pins
