"""Every parser of ours, with samples that it reads, and the errors that it may raise.

For any bytes a parser returns a value or raises one of its errors. `read` also checks the properties of a returned
value.
"""

from __future__ import annotations

import contextlib
import io
import ssl
import struct
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec
import xxhash
from samples import SAMPLES

from agi.core.dht.cli.commands import load
from agi.core.dht.cli.transfer.json_stream import Broken
from agi.core.dht.cli.transfer.rows import Columns
from agi.core.dht.config import load_config
from agi.core.dht.errors import ConfigError, DHTError, FrameTooLarge, InvalidRequest, ProtocolMismatch, StorageCorrupt
from agi.core.dht.protocol.formats import record
from agi.core.dht.protocol.garbage.watermarks import unpack as unpack_watermarks
from agi.core.dht.protocol.registers import consensus
from agi.core.dht.protocol.replication import hints
from agi.core.dht.redis.datatypes.single_key_table import ONE_KEY
from agi.core.dht.redis.model import item as items
from agi.core.dht.redis.model import values
from agi.core.dht.redis.resp import parser as requests
from agi.core.dht.redis.resp import replies
from agi.core.dht.replica import identity
from agi.core.dht.ring.topology import Member, Topology, unpack
from agi.core.dht.testing.history import MalformedHistory, OperationHistory
from agi.core.dht.transport.codec import MAGIC, FrameReader, encode
from agi.core.dht.transport.sniff import CLIENT_HELLO_BYTES_MAX, alpn_protocols, detect_protocol
from agi.core.dht.types import format_address, parse_address


@dataclass(frozen=True)
class Parser:
    read: Callable[[bytes], object]
    errors: tuple[type[Exception], ...]
    samples: Sequence[bytes]


# --- the wire


DEEP = struct.pack("<IBB", 2002, MAGIC, 3) + b"\x91" * 2000
"""A ping with a very deeply nested field from a newer version."""


def frames(data: bytes) -> None:
    """Parsing does not depend on how the bytes are split, and the messages survive a round trip."""
    got: list[object] = []
    reader = FrameReader()
    step = data[0] % 50 + 1 if data else 1
    try:
        for at in range(0, len(data), step):
            got += reader.feed(data[at : at + step])
    finally:
        if got:
            again = FrameReader().feed(b"".join(encode(message) for message in got))  # type: ignore[arg-type]
            assert _plain(again) == _plain(got)


def _plain(messages: list[object]) -> bytes:
    return msgspec.msgpack.encode(messages)  # Unlike a comparison of the messages, this one treats NaN as equal.


def greeting(*names: str) -> bytes:
    """Returns the ClientHello of a TLS client that offers these protocols."""
    context = ssl.create_default_context()
    sent = ssl.MemoryBIO()
    context.set_alpn_protocols(list(names))
    with contextlib.suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), sent, server_hostname="localhost").do_handshake()
    return sent.read()


def greetings(data: bytes) -> None:
    """Each attempt asks for more bytes than it has, so sniffing terminates. Further bytes do not change the result."""
    detect_protocol(data)
    found = alpn_protocols(data)
    if isinstance(found, int):
        assert len(data) < found <= CLIENT_HELLO_BYTES_MAX
        alpn_protocols(data + bytes(found - len(data)))
    else:
        assert alpn_protocols(data + b"\x16\x03") == found


# --- what is stored


MEMBERS = [Member(f"n{i}", f"d{i}", f"host{i}:7000", zone=f"z{i}") for i in range(5)]
TOPOLOGY = Topology.first("c", 3, 8, "xxh3", MEMBERS[:4])


def topology(data: bytes) -> None:
    """A topology that was read has a ring."""
    found = unpack(data)
    assert unpack(found.packed).packed == found.packed
    found.ring().replicas(b"k")
    assert found.replica_count > 0
    assert found.digest
    assert found.placement


PLAIN = record.pack(b"k", b"value", 1 << 60, 7, 1 << 40, 1 << 41)
REGISTER = consensus.register_of(
    b"k", consensus.ballot(1 << 40, 7), consensus.State(1 << 60, b"value", 1 << 41, 9, (), (b"lock:l", 3))
)


def broken_register(expires_ms: int) -> bytes:
    """Returns a register that no client of ours writes."""
    body = msgspec.msgpack.encode([1 << 60, expires_ms, [], b"value"])
    return record.pack(b"k", body, 1 << 63, 7, flags=record.REGISTER)


def records(data: bytes) -> None:
    """A record with the right checksum can be read, whatever it contains."""
    record.verify(b"k", data)
    _look_at(data)


def records_forged(data: bytes) -> None:
    """Fixes up the checksum, because any client may write such a record."""
    body = data[:24], data[32:]
    if len(data) >= record.HEADER:
        sealed = body[0] + record._hash(body[1], record._hash_int(body[0] + b"k")) + body[1]
        record.verify(b"k", sealed)
        _look_at(sealed)


def _look_at(data: bytes) -> None:
    record.is_live(data, 1 << 41)
    record.shrink(b"k", data)
    state = consensus.state_of(data)
    consensus.as_plain(b"k", data)
    consensus.has_expired(data, 1 << 41)
    consensus.is_reclaimable(data, 1 << 60)
    assert state.value is None or isinstance(state.value, bytes)


HINT = hints.Hint("n1", "d1", 3, 9, 1 << 40, b"k", PLAIN)


def hint(data: bytes) -> None:
    hints.unpack_hint(HINT.name, xxhash.xxh3_64_digest(data) + data)


def watermarks(data: bytes) -> None:
    found = unpack_watermarks(data)
    assert unpack_watermarks(found.packed).spans == found.spans


def facts(data: bytes) -> None:
    kinds: tuple[object, ...] = (
        identity.NodeIdentity,
        identity.Promise,
        list[identity.Past],
        dict[str, tuple[int, str]],
    )
    for kind in kinds:
        try:
            identity._as(kind)(data)
        except StorageCorrupt:
            continue


# --- user input


def address(data: bytes) -> None:
    host, port = parse_address(data.decode("utf-8", "surrogateescape"))
    assert parse_address(format_address(host, port)) == (host, port)


HISTORY = b"""{"process":1,"type":"invoke","f":"cas","key":"k","value":[1,"a"],"time":1}
{"process":"b","type":"invoke","f":"incr","key":"n","value":2,"time":2}
{"process":1,"type":"ok","f":"cas","key":"k","value":null,"time":3}
{"process":"b","type":"info","f":"incr","key":"n","value":"late","time":4}
{"process":1,"type":"invoke","f":"read","key":"k","value":null,"time":5}
{"process":1,"type":"ok","f":"read","key":"k","value":{"x":[1.5,true]},"time":6}"""


def history(data: bytes) -> None:
    """The history survives a round trip."""
    lines = list(OperationHistory.parse(data.split(b"\n")).lines())
    assert list(OperationHistory.parse(lines).lines()) == lines


DUMP = b"""{"key":"a","value":"text","ttl_seconds":1.5}
{"key":"b","value_base64":"AAEC"}
"""
TABLE = b'key,value,ttl_seconds\na,"one, ""two""",1.5\nb,,\n'
NAMES = b"""[{"key": 1, "value": {"x": [1.5, null]}}, {"key": "b", "value_base64": "AAEC", "expires_at": 9}]"""


def dump(data: bytes) -> None:
    """Each line is a key to store, or has an error that says why not."""
    columns = Columns("key", "value", "p:", lambda told: None, lambda: 0.0)
    for item in load._items(io.BytesIO(data), "dump", columns, None):
        assert item.error or item.key.startswith("p:")


SETTINGS = b"""dht:
  network: {port: 7000, timeout_ms: 500}
  cluster:
    name: c
    bootstrap_nodes: [localhost:1, "localhost:2"]
  replication:
    factor: 3  # of each key
"""


def settings_file(data: bytes) -> None:
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "settings.yaml")
        path.write_bytes(data)
        load_config(path, {}, {})


def settings_text(data: bytes) -> None:
    """Settings as a command line or an environment gives them: NAME=VALUE."""
    name, _, value = data.decode("utf-8", "surrogateescape").partition("=")
    errors = []
    for environ, overrides in (({f"DHT_{name.upper().replace('.', '_')}": value}, {}), ({}, {name: value})):
        try:
            load_config(None, environ, overrides)
        except ConfigError as error:
            errors.append(error)
    if errors:
        raise errors[0]


def numbers(*values: int) -> bytes:
    return struct.pack(f">{len(values)}Q", *values)


# --- the Redis protocol


def redis_requests(data: bytes) -> None:
    """Parsing does not depend on how the bytes are split, and every request leaves its key in a valid state."""
    got: list[list[bytes]] = []
    parser = requests.Parser()
    step = data[0] % 50 + 1 if data else 1
    for at in range(0, len(data), step):
        got += parser.feed(data[at : at + step])
    assert got == requests.Parser().feed(data)
    item = items.Item()
    for words in got:
        command = ONE_KEY.get(words[0].upper().decode("latin-1"))
        if command is not None and (len(words) == command.arity or len(words) >= -command.arity > 0):
            try:
                replies.encode(command.run(item, 1, *words[2:]), len(got) % 2 + 2)
            except replies.RedisError:
                continue


def redis_values(data: bytes) -> None:
    value = values.load(values.MARK + data)
    assert values.load(values.dump(value)) == value or b"nan" in repr(value).encode()


REDIS_COMMANDS = [
    b"SET k 5 EX 10 GET", b"INCRBY k 7", b"SETRANGE k 5 abc", b"BITCOUNT k 0 -1 BIT", b"GETRANGE k -3 -1",
    b"GETDEL k", b"HSET k f 1 g 2", b"HINCRBYFLOAT k f 1.5", b"HGETALL k", b"GETEX k PX 5", b"LPUSH k a b c",
    b"LPOS k a RANK -1 COUNT 0", b"ZADD k GT CH 1.5 a inf b", b"ZRANGE k (1 +inf BYSCORE LIMIT 0 5 WITHSCORES",
    b"ZPOPMIN k 5", b"SPOP k 5", b"SADD k a b",
]  # fmt: skip


PARSERS: dict[str, Parser] = {
    "requests of Redis": Parser(
        redis_requests,
        (requests.ProtocolError,),
        [
            b"".join(
                b"*%d\r\n%b" % (len(line.split()), b"".join(b"$%d\r\n%b\r\n" % (len(w), w) for w in line.split()))
                for line in REDIS_COMMANDS[place:]
            )
            for place in range(len(REDIS_COMMANDS))
        ]
        + [b"\r\n".join(REDIS_COMMANDS) + b"\r\n", b"set k \"a \\x41\" 'b'\r\n"],
    ),
    "values of Redis": Parser(
        redis_values,
        (replies.RedisError,),
        [
            values.dump(value)[len(values.MARK) :]
            for value in ({b"f": b"v"}, [b"a", b"b"], {b"m"}, values.Scores({b"a": 1.5, b"b": -2.0}))
        ],
    ),
    "frames": Parser(frames, (ProtocolMismatch, FrameTooLarge), [*map(encode, SAMPLES), DEEP]),
    "greetings": Parser(greetings, (), [greeting("h2"), greeting("h2", "http/1.1"), greeting("agi-dht", "h2")]),
    "topology": Parser(
        topology,
        (StorageCorrupt,),
        [
            TOPOLOGY.packed,
            TOPOLOGY.next([*MEMBERS[:4], msgspec.structs.replace(MEMBERS[4], state="joining")], "n4 joins", 5).packed,
        ],
    ),
    "records": Parser(records, (StorageCorrupt,), [PLAIN, REGISTER]),
    "records, forged": Parser(records_forged, (StorageCorrupt,), [PLAIN, REGISTER]),
    "hints": Parser(hint, (StorageCorrupt,), [hints.pack_hint(HINT)[8:]]),
    "watermarks": Parser(watermarks, (StorageCorrupt,), [numbers(0, 49, 30, 20, 10, 50, 99, 40, 20, 10)]),
    "facts": Parser(
        facts,
        (),
        [
            msgspec.msgpack.encode(identity.NodeIdentity("n1", "d1", "c", 3, "r", ("q",))),
            msgspec.msgpack.encode(identity.Promise(3, (1, 7), (1, 7), b"t")),
            msgspec.msgpack.encode([identity.Past(1, 3, "d", "formed", 1 << 40, ("n1",))]),
            msgspec.msgpack.encode({"n1/d1": (3, "r")}),
        ],
    ),
    "addresses": Parser(address, (DHTError,), [b"localhost:7000", b"[::1]:7000", b"10.0.0.1:65535"]),
    "histories": Parser(history, (MalformedHistory,), [HISTORY]),
    "dumps": Parser(dump, (Broken, InvalidRequest), [DUMP, TABLE, NAMES]),
    "settings in a file": Parser(settings_file, (ConfigError,), [SETTINGS]),
    "settings by name": Parser(
        settings_text,
        (ConfigError,),
        [
            b"network.port=7000",
            b"node.weight=1.5",
            b"cluster.bootstrap_nodes=localhost:1,localhost:2",
            b"hints.bytes_max_mb=64",
        ],
    ),
}
