"""The mapping view and its codecs."""

from __future__ import annotations

import contextlib
import itertools
import threading
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping, MutableMapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any
from unittest import mock

import msgspec
import pytest
from cluster import ThreadedCluster

from agi.core.dht import RAW, TEXT, Codec, InvalidKey, InvalidValue, Json, MessagePack, SyncDHTClient
from agi.core.dht.client.codecs import Text
from agi.core.dht.protocol.wire.messages import Scan


class Agent(msgspec.Struct):
    name: str
    steps: int = 0


@dataclass
class Point:
    x: int
    y: int


@pytest.fixture
def client(nodes: ThreadedCluster) -> Iterator[SyncDHTClient]:
    with nodes.client() as client:
        yield client
        client.delete_many([key for key, _ in client.iterate()])


def test_mapping_is_a_dict_of_the_keys_under_a_prefix(client: SyncDHTClient) -> None:
    client.put_many({"a:1": b"one", "a:2": b"two", "b:1": b"other", "a": b"bare", "a;": b"after"})
    view = client.map("a:")
    assert isinstance(view, MutableMapping)
    assert view["1"] == b"one"
    assert "1" in view
    assert "3" not in view
    assert list(view) == ["1", "2"]
    assert len(view) == 2
    assert bool(view)
    assert list(view.items()) == [("1", b"one"), ("2", b"two")]
    assert list(view.values()) == [b"one", b"two"]
    assert view == {"1": b"one", "2": b"two"}
    assert dict(view) == {"1": b"one", "2": b"two"}
    assert b"two" in view.values()
    assert ("2", b"two") in view.items()
    assert ("2", b"one") not in view.items()
    view["10"] = b"ten"
    assert client.get("a:10") == b"ten"
    assert list(view) == ["1", "10", "2"]
    del view["1"]
    assert client.get("a:1") is None
    assert "'a:'" in repr(view)
    view.clear()
    assert len(view) == 0
    assert not view
    assert view == {}
    assert client.scan() == [("a", b"bare"), ("a;", b"after"), ("b:1", b"other")]
    assert list(client.map()) == ["a", "a;", "b:1"]


def test_an_absent_key_raises_key_error(client: SyncDHTClient) -> None:
    view = client.map("m:")
    with pytest.raises(KeyError, match="'x'"):
        view["x"]
    with pytest.raises(KeyError):
        del view["x"]
    with pytest.raises(KeyError):
        view.pop("x")
    with pytest.raises(KeyError):
        view.popitem()
    assert view.get("x") is None
    assert view.get("x", b"d") == b"d"
    assert view.pop("x", b"d") == b"d"


def test_pop_setdefault_and_update(client: SyncDHTClient) -> None:
    view = client.map("m:")
    assert view.setdefault("x", b"1") == b"1"
    assert view.setdefault("x", b"2") == b"1"
    assert view.pop("x") == b"1"
    assert "x" not in view
    view.update({"b": b"2", "a": b"1"}, c=b"3")
    view.update([("d", b"4")])
    assert list(view) == ["a", "b", "c", "d"]
    assert view.popitem() == ("a", b"1")
    view.update({f"k{i:04}": b"%d" % i for i in range(2500)})
    assert len(client.map("m:k")) == 2500
    view.clear()
    assert len(view) == 0


def test_invalid_keys(client: SyncDHTClient) -> None:
    view: Any = client.map("m:")
    for bad in (7, None, b"x", "\ud800", "x" * 2000):
        assert bad not in view
        with pytest.raises(InvalidKey):
            view[bad]
        with pytest.raises(InvalidKey):
            view[bad] = b"1"
    view[""] = b"the prefix itself"
    assert client.get("m:") == b"the prefix itself"
    assert list(view) == [""]
    assert "" not in client.map()
    with pytest.raises(InvalidKey):
        client.map("\ud800")
    for call, prefix in ((client.map, None), (client.map, 0), (client.scan, 0)):  # 0 may be a user's id.
        with pytest.raises(InvalidKey):
            call(prefix)


def test_a_scan_without_a_prefix_lists_every_key(client: SyncDHTClient) -> None:
    client.put_many({"a": b"1", "b": b"2"})
    assert client.scan(None) == list(client.iterate(None)) == client.scan() != []
    assert list(client.iterate_keys(None)) == list(client.iterate_keys())


def test_pop_decodes_in_the_callers_thread_and_returns_the_value_that_it_deleted(client: SyncDHTClient) -> None:
    threads = []

    class Meddling(Text):
        def decode(self, data: bytes) -> str:
            threads.append(threading.current_thread())
            if data == b"old":
                client.put("pop:k", b"new")
            return super().decode(data)

    view = client.map("pop:", codec=Meddling())
    view["k"] = "old"
    assert view.pop("k") == "new"
    assert "k" not in view
    assert threads == [threading.current_thread()] * 2


@pytest.mark.parametrize(
    ("codec", "value", "stored"),
    [
        (RAW, b"\x00\xff", b"\x00\xff"),
        (TEXT, "schön", "schön".encode()),
        (Json(), {"a": [1, 2.5, None, "x"]}, b'{"a":[1,2.5,null,"x"]}'),
        (Json(type=Agent), Agent("ada", 3), b'{"name":"ada","steps":3}'),
        (Json(type=Point), Point(1, 2), b'{"x":1,"y":2}'),
        (MessagePack(), {"a": b"\x00", "n": -1}, msgspec.msgpack.encode({"a": b"\x00", "n": -1})),
        (MessagePack(type=Agent), Agent("ada"), msgspec.msgpack.encode(Agent("ada"))),
        (MessagePack(type=dict[str, tuple[int, ...]]), {"a": (1, 2)}, msgspec.msgpack.encode({"a": (1, 2)})),
    ],
)
def test_values_round_trip_through_each_codec(
    client: SyncDHTClient, codec: Codec[Any], value: Any, stored: bytes
) -> None:
    view = client.map("c:", codec=codec)
    view["k"] = value
    assert client.get("c:k") == stored
    assert view["k"] == value
    assert type(view["k"]) is type(value)
    assert list(view.items()) == [("k", value)]
    assert view.pop("k") == value
    view.update(k=value)
    assert list(view.values()) == [value]


@pytest.mark.parametrize(
    ("codec", "bad_value", "bad_bytes"),
    [
        (TEXT, 7, b"\xff"),
        (TEXT, "\ud800", b"\xc3"),
        (RAW, "text", None),
        (Json(), object(), b"{"),
        (Json(), {1j: 1}, b"\xff\xfe"),
        (Json(type=Agent), {"x": object()}, b'{"name":7}'),
        (MessagePack(), object(), b"\xc1"),
        (MessagePack(), 1 << 70, b"\x92\x01"),
        (MessagePack(type=Agent), object(), msgspec.msgpack.encode({"steps": 1})),
    ],
)
def test_a_codec_failure_is_a_typed_error_and_changes_nothing(
    client: SyncDHTClient, codec: Codec[Any], bad_value: Any, bad_bytes: bytes | None
) -> None:
    view = client.map("c:", codec=codec)
    with pytest.raises(InvalidValue):
        view["k"] = bad_value
    with pytest.raises(InvalidValue):
        view.update({"k": bad_value})
    assert client.get("c:k") is None
    if bad_bytes is not None:
        client.put("c:k", bad_bytes)
        with pytest.raises(InvalidValue):
            view["k"]
        with pytest.raises(InvalidValue):
            list(view.items())
        assert "k" in view
        assert list(view) == ["k"]  # The key still exists.
        view.clear()
        assert client.get("c:k") is None


def test_lengths_and_keys_do_not_fetch_values(
    nodes: ThreadedCluster, client: SyncDHTClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    client.put_many({f"z:{i}": b"1" for i in range(20)})
    view = client.map("z:")
    keys_only: list[bool] = []
    for node in nodes.cluster.living():
        coordinator = node.coordinator
        assert coordinator is not None

        def spy(request: Scan, reply: Any, trace: str, scan: Any = coordinator.scan) -> None:
            keys_only.append(request.keys_only)
            scan(request, reply, trace)

        monkeypatch.setattr(coordinator, "scan", spy)
    assert len(view) == 20
    assert keys_only == [True]
    assert len([*iter(view)]) == 20
    assert keys_only == [True, True]
    assert len([*iter(view.items())]) == 20
    assert keys_only == [True, True, False]


def test_concurrent_callers_pop_each_value_once_and_agree_on_a_default(nodes: ThreadedCluster, client) -> None:
    keys = [f"{number:02}" for number in range(20)]
    together = threading.Barrier(3, timeout=30)

    def work(name: bytes) -> tuple[list, list, list]:
        with nodes.client() as own:
            view = own.map("m:")
            defaults = []
            popped = []
            items = []
            for key in keys:
                together.wait()
                defaults.append(view.setdefault(key, name))
            for key in keys[:10]:
                together.wait()
                popped += [key] * (view.pop(key, None) is not None)
            together.wait()
            with contextlib.suppress(KeyError):
                while True:
                    items.append(view.popitem()[0])
            return defaults, popped, items

    with ThreadPoolExecutor(3) as pool:
        defaults, popped, items = zip(*pool.map(work, [b"a", b"b", b"c"]), strict=True)
    assert defaults[0] == defaults[1] == defaults[2]
    assert sorted(itertools.chain(*popped)) == keys[:10]
    assert sorted(itertools.chain(*items)) == keys[10:]


def test_a_key_error_of_the_codec_is_not_an_absent_key(client: SyncDHTClient) -> None:
    class Named(Json):
        def decode(self, data: bytes):
            return super().decode(data)["name"]

    view = client.map("named:", codec=Named())
    view["a"] = {}
    for call in (lambda: view.get("a"), view.popitem):
        with pytest.raises(InvalidValue, match="the codec raised KeyError"):
            call()


def test_pop_keeps_a_value_that_it_cannot_decode(client: SyncDHTClient) -> None:
    client.put("m:k", b"not json")
    with pytest.raises(InvalidValue):
        client.map("m:", codec=Json()).pop("k")
    assert client.get("m:k") == b"not json"


@pytest.mark.parametrize("kind", ["map", "copy"])
@pytest.mark.parametrize("method", ["items", "values"])
def test_a_loop_survives_the_deletion_of_its_next_keys(client: SyncDHTClient, kind: str, method: str) -> None:
    client.put_many(dict.fromkeys(["m:1", "m:2", "m:3"], b"v"))
    with client.copy("m:") as copy:
        loop = iter(getattr(copy if kind == "copy" else client.map("m:"), method)())
        next(loop)
        client.delete_prefix("m:")
        copy.catch_up(10)
        assert len(list(loop)) <= 2
        assert len(copy) == 0


def updated(view: Mapping[str, bytes]) -> dict[str, bytes]:
    target = dict[str, bytes]()
    target.update(view)
    return target


@pytest.mark.parametrize("kind", ["map", "copy"])
@pytest.mark.parametrize(
    "duplicate",
    [dict, OrderedDict, updated, lambda view: {**view}, lambda view: (lambda **named: named)(**view)],
    ids=["dict", "OrderedDict", "update", "unpacking", "arguments"],
)
def test_a_view_is_copied_although_its_keys_are_deleted_after_the_listing(
    client: SyncDHTClient, kind: str, duplicate: Callable[[Any], Any]
) -> None:
    client.put_many(dict.fromkeys(["m:1", "m:2", "m:3"], b"v"))
    with client.copy("m:") as copy:
        view = copy if kind == "copy" else client.map("m:")
        before = dict(view.items())

        def then_deleted(listing: Callable[..., Iterator[Any]]) -> Any:
            def listed(self: Any) -> Iterator[Any]:
                yield from listing(self)
                client.delete_prefix("m:")
                copy.catch_up(10)

            return mock.patch.object(type(view), listing.__name__, listed)

        with then_deleted(type(view).__iter__), then_deleted(type(view)._pairs):
            assert duplicate(view) == before
        assert [view.get(key) for key in before] == [None] * 3
        assert duplicate(view) == {}


def test_a_lookup_after_a_listing_or_a_failed_copy_is_current(client: SyncDHTClient) -> None:
    client.put_many(dict.fromkeys(["m:a", "m:b", "m:c"], b"old"))
    view = client.map("m:")
    keys = list(view.keys())
    with pytest.raises(TypeError, match="multiple values"):
        dict(a=b"twice", **view)
    client.put("m:b", b"new")
    client.delete("m:c")
    assert [view[keys[1]], view.get(keys[2])] == [b"new", None]


def test_a_loop_that_makes_the_same_calls_as_a_copy_gets_current_values(client: SyncDHTClient) -> None:
    client.put_many(dict.fromkeys(["m:a", "m:b"], b"old"))
    view = client.map("m:")
    first, second = [*iter(view.keys())]
    client.put("m:a", b"new")
    client.delete("m:b")
    assert view[first] == b"new"
    with pytest.raises(KeyError):
        view[second]
