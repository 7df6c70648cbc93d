"""Authorization of every message type, and of every field that contains a key."""

from __future__ import annotations

import pytest

from agi.core.dht.integrations.keyspace import _marker_key
from agi.core.dht.parts.journals import INDEX, RECORDS, chunk_key, new_id
from agi.core.dht.protocol.access import BUILT_IN, Permissions, described, principal_of
from agi.core.dht.protocol.catalog import KINDS, ROWS, refused
from agi.core.dht.protocol.registers.consensus import ADD, EDIT, IF_EQUALS, PUT, QUEUE, READ_VALUE, REMOVE, TOUCH
from agi.core.dht.protocol.wire import messages
from agi.core.dht.protocol.wire.messages import (
    Delete,
    Follow,
    Get,
    LockWait,
    Op,
    Put,
    Query,
    ReplicaDelete,
    ReplicaPut,
    ReplicaRead,
    Scan,
    Took,
    Unfollow,
    Update,
)
from agi.core.dht.protocol.wire.search_messages import Nearest
from agi.core.dht.queues.keys import QueueKeys

SAMPLES = {
    "read": [
        Get(1, 1, 1, [b"k"]),
        ReplicaRead(1, 1, "", [b"k"]),
        Scan(1, 1, 1, b"", b"", 1),
        Query(1, "locate", 1, b"k"),
        Follow(1, b"k", b"l"),
        Nearest(1, 1, 1, b"k", 1, "cosine", b"k", b"l", b"", 1),
    ],
    "write": [
        Put(1, 1, 1, [b"k"], [b"v"]),
        Delete(1, 1, 1, [b"k"]),
        ReplicaPut(1, 1, "", 1, 1, [b"k"], [b"v"]),
        ReplicaDelete(1, 1, "", 1, 1, [b"k"]),
    ],
    "lock": [LockWait(1, 1, b"lock:l", 1)],
    "orders": [
        Query(1, what, 1) for what in ("repair", "repair_state", "change", "missed", "room", "of a later version")
    ],
    "anybody": [Query(1, what, 1) for what in ("topology", "status", "stats", "work", "history")]
    + [Took(1, 1, 1), Unfollow(1)],
}
NEEDS = {
    "read": Permissions((b"",)),
    "write": Permissions((), (b"",)),
    "lock": Permissions((), (), (b"",)),
    "orders": Permissions(orders=True),
}


@pytest.mark.parametrize("needed", SAMPLES)
@pytest.mark.parametrize("given", [*NEEDS, "nothing"])
def test_each_message_needs_its_permission(needed: str, given: str) -> None:
    for message in SAMPLES[needed]:
        assert bool(refused(NEEDS.get(given, Permissions()), message)) == (needed not in (given, "anybody")), message


def test_every_message_type_is_authorized_or_refused() -> None:
    """This list says which kinds clients need."""
    sent_by_clients = {Get, Put, Delete, Scan, Nearest, Query, Update, LockWait, Follow, Took, Unfollow}
    sent_by_clients |= {ReplicaRead, ReplicaPut, ReplicaDelete}
    assert {row.kind for row in ROWS if row.permissions is not None} == sent_by_clients
    for kind in set(KINDS.values()) - sent_by_clients:
        assert refused(BUILT_IN["admin"], kind(*[None] * len(kind.__struct_fields__))) is True, kind


def test_operation_needs_permission_on_all_of_its_keys() -> None:
    name = bytes(16)
    read = Permissions((b"a",))
    write = Permissions((), (b"a",))
    both = read | write
    locked = both | Permissions((), (), (b"l",))
    cases = [
        (Op(name, b"a", READ_VALUE), read),
        (Op(name, b"a", PUT), write),
        (Op(name, b"a", REMOVE), write),
        (Op(name, b"a", TOUCH), write),
        (Op(name, b"a", EDIT), write),
        (Op(name, b"a", ADD), both),
        (Op(name, b"a", 99), both),
        (Op(name, b"a", PUT, IF_EQUALS, expected=b"v"), both),
        (Op(name, b"a", PUT, fence=(b"lock:l", 1)), locked),
        (Op(name, b"lock:l", PUT), locked),
    ]
    for op, needed in cases:
        for permissions in (Permissions(), read, write, both, locked):
            may = (permissions | needed) == permissions
            assert bool(refused(permissions, Update(1, 1, [op]))) != may, (op, permissions)
        assert refused(locked, Update(1, 1, [op, Op(name, b"b", PUT), op])) == [1]


def test_prefix_role_grants_access_to_exactly_one_queue() -> None:
    jobs = QueueKeys("jobs")
    prefix = jobs.prefix.encode()
    may = Permissions((prefix,), (prefix,))
    for keys, allowed in ((jobs, True), (QueueKeys("jobs2"), False), (QueueKeys("jobs:2"), False)):
        assert may.may_run(Op(b"", keys.head.encode(), QUEUE)) is allowed
        assert may.reads(keys.wake_key("w").encode()) is may.writes(keys.chunk_key(b"p").encode()) is allowed
    assert not Permissions((prefix,)).may_run(Op(b"", jobs.head.encode(), QUEUE)), "a read-only user cannot take jobs"


def test_only_the_lock_permission_writes_the_keys_of_locks() -> None:
    writer = Permissions((b"",), (b"",))
    keys = [b"a", b"lock:l", b"z"]
    assert refused(writer, Put(1, 1, 1, keys, [b""] * 3)) == [1]
    assert not refused(BUILT_IN["writer"], Put(1, 1, 1, keys, [b""] * 3))
    assert not refused(writer, Put(1, 1, 1, [b"a", b"z"], [b""] * 2)), "other keys may sort on both sides"
    locker = Permissions((), (), (b"l",))
    assert not refused(locker, Get(1, 1, 1, [b"lock:l"]))
    assert refused(locker, Get(1, 1, 1, [b"l"]))


@pytest.mark.parametrize(
    ("start", "end", "may"),
    [
        (b"p:", b"p;", True),
        (b"p:a", b"p:b", True),
        (b"p:a", b"p;", True),
        (b"p:", b"p;\0", False),
        (b"p:", b"", False),
        (b"p", b"p;", False),
        (b"", b"", False),
    ],
)
def test_a_scan_needs_its_whole_range(start: bytes, end: bytes, may: bool) -> None:
    permissions = Permissions((b"p:",))
    assert bool(refused(permissions, Scan(1, 1, 1, start, end, 9))) != may
    assert not refused(Permissions((b"",)), Scan(1, 1, 1, start, end, 9))


@pytest.mark.parametrize("prefix", ["ann:", "ann", "a%", "a%3A", "ann:b:", ":", "ä"])
def test_prefix_role_covers_the_parts_of_its_own_journals_only(prefix: str) -> None:
    own = (prefix.encode(),)
    for name in ("ann:a", "ann:b:c", "ann", "anna:a", "an", "bob:ann:", "a%3Ab", "a%25", "a:b", ":a", "ä:"):
        for key in map(
            str.encode, (chunk_key(name, new_id(RECORDS)), chunk_key(name, new_id(INDEX)), _marker_key(name))
        ):
            reads = [Get(1, 1, 1, [key]), Update(1, 1, [Op(b"", key, READ_VALUE)])]
            writes = [Put(1, 1, 1, [key], [b"v"]), Delete(1, 1, 1, [key]), Update(1, 1, [Op(b"", key, PUT)])]
            for role, allowed, denied in (Permissions(own), reads, writes), (Permissions((), own), writes, reads):
                assert all(bool(refused(role, each)) != name.startswith(prefix) for each in allowed), key
                assert all(refused(role, each) for each in denied), key
    role = Permissions(own, own)
    assert refused(role, Scan(1, 1, 1, b"journal:", b"journal;", 1))
    assert refused(role, Get(1, 1, 1, [b"journal:" + own[0] + b"diary"]))


def test_keys_without_a_common_prefix_are_authorized_individually() -> None:
    permissions = Permissions((b"a", b"c"))
    assert not refused(permissions, Get(1, 1, 1, [b"a1", b"c1", b"a2"]))
    assert refused(permissions, Get(1, 1, 1, [b"a1", b"b", b"c1", b"d"])) == [1, 3]
    assert not refused(permissions, messages.Get(1, 1, 1, []))


@pytest.mark.parametrize(
    "uris",
    [
        [],
        ["https://dht/user/ann"],
        ["agi-dht://dht/user/ann", "agi-dht://dht/user/bob"],
        ["agi-dht://dht/admin/ann"],
        ["agi-dht://dht/user/"],
        ["agi-dht://dht/user/ann%3Ax"],
    ],
)
def test_a_certificate_that_names_no_principal_gives_no_permissions(uris: list[str]) -> None:
    assert principal_of(uris) is None


def test_permissions_have_readable_descriptions() -> None:
    assert described(Permissions((b"p:", b"q:"), (b"p:",))) == "read 'p:', 'q:'; write 'p:'"
    assert described(BUILT_IN["admin"]) == "read everything; write everything; lock everything; administer the cluster"
    assert described(Permissions()) == "nothing"
