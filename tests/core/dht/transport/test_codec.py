"""The frame format: golden bytes, streams split at any position, and invalid input."""

from __future__ import annotations

import itertools
import struct

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from samples import CLAIM, SAMPLES

from agi.core.dht import types
from agi.core.dht.errors import DHTError, FrameTooLarge, ProtocolMismatch
from agi.core.dht.protocol.wire import messages, node_messages
from agi.core.dht.protocol.wire.messages import Message
from agi.core.dht.transport.codec import KIND_OF, KINDS, MAGIC, FrameReader, encode
from agi.core.dht.types import FRAME_BYTES_MAX, PROTOCOL_VERSION, VALUE_BYTES_MAX

STREAM = b"".join(encode(message) for message in SAMPLES)

# Changing these bytes changes the wire format. Fields may be appended; anything else needs a new protocol version.
GOLDEN = {
    "ping": (messages.Ping(), "03000000d70390"),
    "refused": (messages.Refused(error=(51, "no", 0, 0)), "0a000000d702919433a26e6f0000"),
    "get": (messages.Get(id=1, consistency=2, timeout_ms=500, keys=[b"k"]), "0f000000d70a970102cd01f491c4016ba0c2c2"),
    "get reply": (messages.GetReply(id=1, records=[b"r", None]), "0b000000d70b940192c40172c0c0c0"),
    "put": (
        messages.Put(id=300, consistency=1, timeout_ms=9, keys=[b"k"], values=[b"v"], ttl_ms=70000),
        "21000000d70cdc0010cd012c010991c4016b91c40176ce00011170c2900000a00000c2c2c2",
    ),
    "replica write": (
        messages.ReplicaWrite(id=7, epoch=3, trace="c:1", mode=0, keys=[b"k"], records=[bytes(40)]),
        f"3b000000d720980703a3633a310091c4016b91c428{'00' * 40}c2c2",
    ),
    "probe": (node_messages.Probe(seq=1, boot=3, incarnation=2), "07000000d7289401030290"),
    "gossip": (node_messages.Gossip(claims=[CLAIM]), "0f000000d72c919196a26e3107030201a26e32"),
}


@pytest.mark.parametrize("name", GOLDEN)
def test_golden_bytes(name: str) -> None:
    message, golden = GOLDEN[name]
    assert encode(message).hex() == golden
    assert FrameReader().feed(bytes.fromhex(golden)) == [message]


def test_fields_that_a_message_lacks_get_their_defaults() -> None:
    put = bytes.fromhex("1b000000d70c9ccd012c010991c4016b91c40176ce00011170c2900000a000")  # It has no deadline.
    assert FrameReader().feed(put) == [GOLDEN["put"][0]]
    (message,) = FrameReader().feed(bytes.fromhex("0c000000d70a940102cd01f491c4016b"))  # It has no `trace`.
    assert message == GOLDEN["get"][0]
    put = bytes.fromhex("1e000000d70c9fcd012c010991c4016b91c40176ce00011170c2900000a00000c2c2")
    assert FrameReader().feed(put) == [GOLDEN["put"][0]]


def test_wire_constants() -> None:
    assert PROTOCOL_VERSION == 1
    assert MAGIC == 0xD7
    assert {kind.__name__: number for number, kind in KINDS.items()} == {
        "Hello": 1,
        "Refused": 2,
        "Ping": 3,
        "Pong": 4,
        "Goodbye": 5,
        "Aside": 6,
        "EarlyResults": 7,
        "Get": 10,
        "GetReply": 11,
        "Put": 12,
        "PutReply": 13,
        "Delete": 14,
        "DeleteReply": 15,
        "Scan": 16,
        "ScanReply": 17,
        "Query": 18,
        "QueryReply": 19,
        "ReplicaRead": 30,
        "ReplicaReadReply": 31,
        "ReplicaWrite": 32,
        "ReplicaWriteReply": 33,
        "ReplicaScan": 34,
        "ReplicaScanReply": 35,
        "RegisterPrepare": 36,
        "RegisterPromises": 37,
        "RegisterAccept": 38,
        "RegisterAccepted": 39,
        "Nearest": 80,
        "NearestReply": 81,
        "ReplicaNearest": 82,
        "ReplicaNearestReply": 83,
        "ReplicaPut": 50,
        "ReplicaPutReply": 51,
        "ReplicaDelete": 52,
        "Update": 20,
        "UpdateReply": 21,
        "LockWait": 22,
        "LockWaitReply": 23,
        "Follow": 24,
        "Followed": 25,
        "Changes": 26,
        "Took": 27,
        "Unfollow": 28,
        "Probe": 40,
        "ProbeAck": 41,
        "IndirectProbe": 42,
        "ProbeNack": 43,
        "Gossip": 44,
        "ViewDigest": 45,
        "ViewState": 46,
        "EpochPrepare": 70,
        "EpochAccept": 71,
        "EpochReply": 72,
        "TopologyDigest": 73,
        "TopologyUpdate": 74,
        "TreeRoot": 60,
        "TreeRootReply": 61,
        "TreeNodes": 62,
        "TreeNodesReply": 63,
        "TreeRecords": 64,
        "TreeRecordsReply": 65,
        "TreeFetch": 66,
        "TreeFetchReply": 67,
        "ArcList": 68,
        "ArcListReply": 69,
        "ArcSums": 90,
        "ArcSumsReply": 91,
        "ArcRead": 92,
        "ArcReadReply": 93,
        "ChangeState": 75,
        "ChangeStateReply": 76,
        "ReclaimStep": 77,
        "ReclaimReply": 78,
        "SpaceCheck": 94,
        "SpaceCheckReply": 95,
    }
    assert types.KEY_BYTES_MAX == 1024


def test_every_message_has_a_sample_and_round_trips() -> None:
    assert {type(message) for message in SAMPLES} == set(KIND_OF)
    assert FrameReader().feed(STREAM) == SAMPLES


def test_stream_split_at_every_byte_decodes() -> None:
    for at in range(len(STREAM) + 1):
        reader = FrameReader()
        assert reader.feed(STREAM[:at]) + reader.feed(STREAM[at:]) == SAMPLES, at


def test_stream_of_single_bytes_decodes() -> None:
    reader = FrameReader()
    assert [message for byte in STREAM for message in reader.feed(bytes([byte]))] == SAMPLES


@given(cuts=st.lists(st.integers(0, len(STREAM)), max_size=12))
def test_randomly_split_stream_decodes(cuts: list[int]) -> None:
    reader = FrameReader()
    edges = [0, *sorted(cuts), len(STREAM)]
    got = [message for a, b in itertools.pairwise(edges) for message in reader.feed(STREAM[a:b])]
    assert got == SAMPLES


def test_a_message_is_returned_as_soon_as_it_is_complete() -> None:
    reader = FrameReader()
    assert reader.feed(encode(SAMPLES[0])[:-1]) == []
    assert reader.feed(encode(SAMPLES[0])[-1:]) == [SAMPLES[0]]


def test_values_do_not_share_the_readers_buffer() -> None:
    reader = FrameReader()
    frame = encode(messages.GetReply(id=1, records=[b"first"]))
    reader.feed(frame[:7])
    (message,) = reader.feed(frame[7:])
    reader.feed(frame[:9])
    assert message.records == [b"first"]  # type: ignore[attr-defined]
    assert type(message.records[0]) is bytes  # type: ignore[attr-defined]


def _feed_all(data: bytes, step: int) -> list[Message]:
    reader = FrameReader()
    return [message for at in range(0, len(data), step) for message in reader.feed(data[at : at + step])]


@given(data=st.binary(max_size=300), step=st.integers(1, 300))
def test_random_bytes_raise_only_the_declared_errors(data: bytes, step: int) -> None:
    try:
        _feed_all(data, step)
    except DHTError as error:
        assert type(error) in (ProtocolMismatch, FrameTooLarge)


@given(kind=st.sampled_from(sorted(KINDS)), body=st.binary(max_size=200))
def test_random_bodies_raise_only_protocol_mismatch(kind: int, body: bytes) -> None:
    frame = struct.pack("<IBB", len(body) + 2, MAGIC, kind) + body
    try:
        (message,) = FrameReader().feed(frame)
    except ProtocolMismatch:
        return
    assert type(message) is KINDS[kind]


@settings(max_examples=300)
@given(
    sample=st.sampled_from(SAMPLES),
    changes=st.lists(st.tuples(st.integers(0, 400), st.integers(0, 255)), min_size=1, max_size=4),
    step=st.integers(1, 64),
)
def test_mutated_frames_raise_only_the_declared_errors(
    sample: Message, changes: list[tuple[int, int]], step: int
) -> None:
    frame = bytearray(encode(sample))
    for at, byte in changes:
        frame[at % len(frame)] = byte
    try:
        got = _feed_all(bytes(frame) + STREAM, step)
    except DHTError as error:
        assert type(error) in (ProtocolMismatch, FrameTooLarge)
    else:
        assert all(type(message) in KIND_OF for message in got)


nested = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.floats() | st.text(max_size=4) | st.binary(),
    lambda inner: st.lists(inner, max_size=6) | st.dictionaries(st.text(max_size=3), inner, max_size=3),
    max_leaves=12,
)


@given(kind=st.sampled_from(sorted(KINDS)), body=nested)
def test_well_formed_bodies_of_the_wrong_shape_are_a_mismatch(kind: int, body: object) -> None:
    packed = msgspec.msgpack.encode(body)
    try:
        (message,) = FrameReader().feed(struct.pack("<IBB", len(packed) + 2, MAGIC, kind) + packed)
    except ProtocolMismatch:
        return
    assert type(message) is KINDS[kind]


def test_deeply_nested_body_raises_protocol_mismatch() -> None:
    body = b"\x91" * 100_000
    with pytest.raises(ProtocolMismatch):
        FrameReader().feed(struct.pack("<IBB", len(body) + 2, MAGIC, 10) + body)


@pytest.mark.parametrize("sample", SAMPLES, ids=lambda sample: type(sample).__name__)
def test_unknown_trailing_fields_are_ignored(sample: Message) -> None:
    fields = msgspec.msgpack.decode(msgspec.msgpack.encode(sample))
    body = msgspec.msgpack.encode([*fields, {"of": "a newer version"}, 7])
    assert FrameReader().feed(struct.pack("<IBB", len(body) + 2, MAGIC, KIND_OF[type(sample)]) + body) == [sample]


def test_missing_optional_fields_take_their_defaults() -> None:
    body = msgspec.msgpack.encode([1, "client", "c1"])
    (hello,) = FrameReader().feed(struct.pack("<IBB", len(body) + 2, MAGIC, 1) + body)
    assert hello == messages.Hello(protocol=1, kind="client", name="c1")


@pytest.mark.parametrize(
    "data",
    [
        struct.pack("<IBB", 3, 0xD6, 3) + b"\x90",
        struct.pack("<IBB", 3, MAGIC, 99) + b"\x90",
        struct.pack("<IBB", 1, MAGIC, 3),
        struct.pack("<IBB", 0, MAGIC, 3),
        struct.pack("<IBB", 4, MAGIC, 3) + b"\x90\x90",
        struct.pack("<IBB", 2, MAGIC, 3),
        struct.pack("<IBB", FRAME_BYTES_MAX + 1, 0x00, 3),
    ],
    ids=["magic", "kind", "length 1", "length 0", "two bodies", "no body", "magic before length"],
)
def test_invalid_frames_raise_protocol_mismatch(data: bytes) -> None:
    with pytest.raises(ProtocolMismatch):
        FrameReader().feed(data)


def test_frame_limit_is_exact() -> None:
    overhead = len(encode(messages.QueryReply(id=1, body=bytes(1 << 20)))) - (1 << 20) - 4
    largest = messages.QueryReply(id=1, body=bytes(FRAME_BYTES_MAX - overhead))
    frame = encode(largest)
    assert len(frame) == FRAME_BYTES_MAX + 4
    assert FrameReader().feed(frame) == [largest]
    with pytest.raises(FrameTooLarge):
        encode(messages.QueryReply(id=1, body=bytes(FRAME_BYTES_MAX - overhead + 1)))


def test_an_announced_length_over_the_limit_is_refused_at_the_header() -> None:
    reader = FrameReader()
    assert reader.feed(struct.pack("<IB", FRAME_BYTES_MAX + 1, MAGIC)) == []
    with pytest.raises(FrameTooLarge, match=str(FRAME_BYTES_MAX)):
        reader.feed(b"\x03")


def test_the_largest_record_fits_into_a_frame() -> None:
    record = bytes(VALUE_BYTES_MAX + 40)
    encode(messages.ReplicaWrite(id=1, epoch=1, trace="x" * 200, mode=0, keys=[b"k" * 1024], records=[record]))
