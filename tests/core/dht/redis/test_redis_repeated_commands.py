"""A command that a transaction or script repeats costs no more on a large value than on a small one."""

from __future__ import annotations

import random
import tracemalloc
from typing import Any

import pytest
from redis_callers import words_of

from agi.core.dht.redis.datatypes import hashes, lists
from agi.core.dht.redis.model.item import Item
from agi.core.dht.redis.model.keyset import LoadedKeys, perform
from agi.core.dht.redis.model.values import Scores, dump, load
from agi.core.dht.redis.resp.replies import RedisError, encode

MEMBERS = [b"%d" % number for number in range(10_000)]


def run(loaded: LoadedKeys, command: str) -> Any:
    words = words_of(command)
    try:
        return perform(loaded, words[0].decode(), words)
    except RedisError as error:
        return error


@pytest.mark.parametrize(
    ("value", "commands"),
    [
        (bytes(100_000), "APPEND k x|STRLEN k|SETRANGE k 1 x|GETRANGE k 0 1|TYPE k"),
        (bytes(100_000), "SETBIT k 9 1|GETBIT k 9|BITFIELD k INCRBY u8 0 1|BITCOUNT k 0 1|BITPOS k 1 0 1"),
        (set(MEMBERS), "SPOP k|SADD k a|SRANDMEMBER k 2|SREM k a|SPOP k 2"),
        (dict.fromkeys(MEMBERS, b""), "HRANDFIELD k|HSET k a 1|HRANDFIELD k|HDEL k a"),
        (Scores.fromkeys(MEMBERS, 1.0), "ZRANDMEMBER k|ZADD k 0 a|ZCOUNT k 0 0|ZPOPMIN k"),
        (MEMBERS.copy(), "LINSERT k AFTER 1 a|LPOS k a|LREM k 1 a|RPUSH k a|LREM k -1 a"),
    ],
    ids=lambda each: each[:6] if isinstance(each, str) else "",
)
def test_no_command_copies_the_whole_value(value: Any, commands: str) -> None:
    loaded = LoadedKeys(1, "", {"k": Item(value)})
    peaks = []
    tracemalloc.start()
    try:
        for _ in range(3):  # The first rounds fill the caches, and grow the containers.
            before = tracemalloc.get_traced_memory()[0]
            tracemalloc.reset_peak()
            for command in (*commands.split("|"), "EXPIRE k 100", "PERSIST k"):
                assert not isinstance(run(loaded, command), RedisError)
            peaks.append(tracemalloc.get_traced_memory()[1] - before)
    finally:
        tracemalloc.stop()
    assert peaks[-1] < 40_000


def test_commands_on_an_edited_string_reply_as_on_a_stored_one() -> None:
    forms = "APPEND k 1|APPEND k |SETBIT k 6 1|SETRANGE k 1 2|BITFIELD k SET u4 4 3|GET k|GETRANGE k 0 1|STRLEN k|"
    forms += "INCR k|MGET k j|BITOP OR j k k|COPY k j REPLACE|RENAME k j|GETSET k 5|GETDEL k|GETEX k|TYPE k|LLEN k"
    commands = random.Random(1).choices(forms.split("|"), k=2000)
    together, apart = (LoadedKeys(1, "", {"k": Item(), "j": Item()}) for _ in range(2))
    replies = [run(together, command) for command in commands]
    expected = []
    for command in commands:
        expected.append(encode(run(apart, command)))
        apart.items = {name: Item(None if i.value is None else load(dump(i.value))) for name, i in apart.items.items()}
    assert [*map(encode, replies)] == expected


@pytest.mark.parametrize(
    ("add", "remove", "draw"),
    [
        ("SADD k", "SREM k", "SRANDMEMBER"),
        ("ZADD k 1", "ZREM k", "ZRANDMEMBER"),
        ("HSET k 0 0", "HDEL k", "HRANDFIELD"),
    ],
)
def test_random_members_are_the_current_ones(monkeypatch: pytest.MonkeyPatch, add: str, remove: str, draw: str) -> None:
    monkeypatch.setattr(hashes, "POOL_MEMBERS_MIN", 0)
    loaded = LoadedKeys(1, "", {"k": Item()})
    rng = random.Random(1)
    for _ in range(500):
        member = rng.randrange(6)
        value = " v" * add.startswith("H")
        assert not isinstance(run(loaded, rng.choice((f"{add} {member}{value}", f"{remove} {member} 7"))), RedisError)
        assert sorted(run(loaded, f"{draw} k 100")) == sorted(loaded.items["k"].value or ())


def test_lpos_with_early_exit_matches_a_full_search(monkeypatch: pytest.MonkeyPatch) -> None:
    rng = random.Random(1)
    results = []
    members = rng.choices([b"a", b"b", b"c"], (1, 3, 20), k=200)
    commands = [
        f"LPOS k a RANK {rank} COUNT {n} MAXLEN {most}" for rank in (-3, 1, 9) for n in (0, 2) for most in (0, 70)
    ]
    commands += ["LINSERT k AFTER a x", "LINSERT k AFTER y x", "LREM k -3 a", "LREM k 2 a", "LREM k 0 b", "LREM k 99 a"]
    for size in (1, len(members) + 1):
        monkeypatch.setattr(lists, "INITIAL_SEARCH_MEMBERS", size)
        loaded = LoadedKeys(1, "", {"k": Item(members.copy())})
        results.append([run(loaded, command) for command in (*commands, "LRANGE k 0 -1")])
    assert results[0] == results[1]
