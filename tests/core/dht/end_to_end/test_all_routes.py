"""Makes generated calls through every route to real nodes, and compares each key's whole entry with a model.

Creation times are compared exactly only where every node has every key, because a coordinator that is no replica does
not know them.
"""

import asyncio
import contextlib
import http.client
import random
import re
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import SimpleNamespace

import grpc
import pytest
from waiting import HANG_S, blocking_until

from agi.core.dht import DHTClient, Entry, OutcomeUnknown, SyncDHTClient, Unavailable, VersionConflict
from agi.core.dht.client.sync import direct_calls, fast_path
from agi.core.dht.local import LocalCluster
from agi.core.dht.proto import dht_pb2 as pb
from agi.core.dht.proto.dht_pb2_grpc import DHTStub

SEED = 1
STEPS = 150
RACES = 40
KIB = 1 << 10
MIB = 1 << 20
SLACK_MS = 3000
KEEP = "keep"
PLAIN = ["put"] * 6 + ["put_many", "delete", "delete_many", "lapse"]
DECIDED = ["touch", "incr", "update", "if", "keep_ttl", "fence", "compare_and_set", "transact"]


@pytest.fixture(autouse=True)
def _fast_path_is_used(monkeypatch):
    def count(owner, method, counts):
        def counted(*args):
            result = real(*args)
            seen[method] += bool(counts(result))
            return result

        real = getattr(owner, method)
        monkeypatch.setattr(owner, method, counted)

    seen = Counter()
    monkeypatch.setattr(direct_calls, "DETOUR_S", 0.0)  # Otherwise each hand-over turns the fast path off for a second.
    count(fast_path.BlockingCalls, "put", bool)
    count(fast_path.BlockingCalls, "get", lambda found: not isinstance(found, direct_calls.UseEventLoop))
    count(direct_calls.DirectCalls, "finish", bool)
    yield
    assert set(+seen) == {"put", "get", "finish"}


class Awaited:
    """An asyncio client behind the blocking client's methods. Its event loop is blocked between calls."""

    def __init__(self, place, runner):
        self._client = DHTClient(timeout=HANG_S)
        self._run = runner.run
        self.connect(place, timeout=HANG_S)

    def transact(self, change):
        async def awaited(tx):
            change(tx)

        self._run(self._client.transact(awaited))

    def __getattr__(self, name):
        return lambda *args, **named: self._run(getattr(self._client, name)(*args, **named))


def over_grpc(channel):
    def call(name, ttl_seconds=None, consistency=None, **fields):
        fields |= {"ttl_ms": int(ttl_seconds * 1000)} if ttl_seconds else {}
        fields |= {"consistency": f"CONSISTENCY_{consistency}"} if consistency else {}
        try:
            return getattr(DHTStub(channel), name)(getattr(pb, f"{name}Request")(**fields), timeout=30)
        except grpc.RpcError as error:
            kinds = {
                "ABORTED": VersionConflict,
                "FAILED_PRECONDITION": VersionConflict,
                "UNAVAILABLE": Unavailable,
                "UNKNOWN": OutcomeUnknown,
            }
            raise kinds.get(error.code().name, RuntimeError)(f"{error.code().name}: {error.details()}") from None

    def entry(key, r):
        return (
            Entry(key, r.value, r.version, r.expires_at_ms or None, r.created_at_ms, r.updated_at_ms)
            if r.version
            else None
        )

    def transact(change):
        writes = []
        change(
            SimpleNamespace(
                put=lambda key, value, ttl_seconds: writes.append(
                    {"key": key, "value": value, "ttl_ms": (ttl_seconds or 0) * 1000}
                )
            )
        )
        call("Transact", writes=writes)

    return SimpleNamespace(
        put=lambda key, value, **named: call("Put", key=key, value=value, **named).version,
        transact=transact,
        put_many=lambda items, **named: {
            key: each.version
            for key, each in zip(
                items,
                call(
                    "BatchPut", entries=[{"key": key, "value": value} for key, value in items.items()], **named
                ).results,
                strict=False,
            )
        },
        delete=lambda key, **named: call("Delete", key=key, **named).existed,
        touch=lambda key, ttl: call("Touch", ttl, key=key).found,
        incr=lambda key, **named: call("Increment", key=key, delta=1, **named).value,
        compare_and_set=lambda key, old, new, **named: (
            call("CompareAndSet", key=key, expected=old, value=new, **named).version
        ),
        get_entry=lambda key: entry(key, call("Get", key=key).record),
        get_entries=lambda keys: {
            key: entry(key, each.record) for key, each in zip(keys, call("BatchGet", keys=keys).results, strict=False)
        },
        iterate_entries=lambda prefix: [entry(each.key, each.record) for each in call("Scan", prefix=prefix).entries],
    )


def expect(what, got, wanted):
    assert got == wanted, f"{what}: got {got!r:.70}, wanted {wanted!r:.70}"


def write(rng, kind, name, route, keys, model, lock, levels):
    """Makes one call. Returns the value, TTL and version (if reported) of each key that it should have changed."""
    key = keys[0]
    old = model.get(keys[0])
    size = rng.choice(
        [1] * 90 + [4 * KIB - 40, 8 * KIB, 16 * KIB] * 10 + [128 * KIB, 256 * KIB] * 3 + [MIB, 4 * MIB, 8 * MIB]
    ) + rng.randint(-1, 1)
    size = min(size, 8 * MIB if name == "gRPC" else size, 256 * KIB if kind in ("transact", "lapse") else size)
    value = (b"v" + rng.randbytes(15)).ljust(size, b".") if size > 2 else b"%d" % rng.randrange(10**9) if size else b""
    ttl = rng.choice([None, 600, 6000])
    level = rng.choice([None] * 12 + levels)
    wrong = rng.random() < 0.25
    keeps = rng.random() < 0.3 and (name, kind) != ("gRPC", "transact")
    items = {key: value, keys[1]: b"7"}
    life, kept = ({"keep_ttl": True}, KEEP) if keeps else ({"ttl_seconds": ttl}, ttl)
    match kind:
        case "put" | "put_many" if name == "mapping":
            route.put(key, value) if kind == "put" else route.put_many({key: value})
            return {key: (value, None, None)}
        case "put":
            return {key: (value, ttl, route.put(key, value, ttl_seconds=ttl, consistency=level))}
        case "put_many":
            return {
                each: (items[each], ttl, at)
                for each, at in route.put_many(items, ttl_seconds=ttl, consistency=level).items()
            }
        case "lapse":
            route.put(key, value, ttl_seconds=0.01)
            blocking_until(lambda: not route.get_entry(key))
            threading.Event().wait(0.01)  # The other nodes' clocks may round differently.
            return {key: (None, None, None)}
        case "delete" | "delete_many":  # A replica that is behind may report a value that is already gone.
            existed = route.delete(key, consistency=level) if kind == "delete" else route.delete_many(keys[:2])[key]
            assert existed or not old, "the delete found nothing"
            return dict.fromkeys(keys[: 1 if kind == "delete" else 2], (None, None, None))
        case "touch":
            expect("result", route.touch(key, ttl), bool(old))
            return {key: (old.value, ttl, None)} if old else {}
        case "incr" if not old or old.value.isdigit():
            number = int(old.value if old else 0) + 1
            expect("result", route.incr(key, ttl_seconds=ttl), number)
            return {key: (b"%d" % number, ttl or KEEP, None)}
        case "update":
            given = []
            value = None if wrong else value
            expect("result", route.update(key, lambda current: given.append(current) or value, **life), value)
            expect("argument", given[-1], old and old.value)
            return {key: (value, kept, None)}
        case "keep_ttl":
            return {key: (value, KEEP, route.put(key, value, keep_ttl=True))}
        case "fence":
            fence = {"lock": lock.lock, "token": lock.token} if name == "gRPC" else lock
            return {key: (value, kept, route.put(key, value, fence=fence, **life))}
        case "transact":
            route.transact(lambda tx: [tx.put(each, items[each], **life) for each in items])
            return {each: (items[each], kept, None) for each in items}
        case "if" | "compare_and_set":
            condition = {"if_version": old.version if old else 1} if bool(old) != wrong else {"if_absent": True}
            with contextlib.suppress(VersionConflict if wrong else ()):
                version = (
                    route.put(key, value, **condition, **life)
                    if kind == "if"
                    else route.compare_and_set(key, b"other" if wrong else old and old.value, value, **life)
                )
                assert not wrong, "a false condition was accepted"
                return {key: (value, kept, version)}
    return {}


def compare(entry, old, value, ttl, version, began, ended, knows_creation):
    expect("value", entry and entry.value, value)
    if entry:
        expect("version", entry.version, version or entry.version)
        assert not old or entry.version > old.version, "the version did not grow"
        assert began - SLACK_MS < entry.updated_ms < ended + SLACK_MS, "the time of the write is wrong"
        if ttl in (KEEP, None):
            expect("expiry", entry.expires_ms, old.expires_ms if old and ttl else None)
        else:
            assert began - SLACK_MS < (entry.expires_ms or 0) - 1000 * ttl < ended + SLACK_MS, (
                f"a TTL of {ttl} s became {entry.expires_ms}"
            )
        is_new = began - SLACK_MS < entry.created_ms < ended + SLACK_MS
        assert entry.created_ms == old.created_ms or (is_new and not knows_creation) if old else is_new, (
            "the creation time is wrong"
        )


def read(how, route, key, entry):
    value = entry and entry.value
    wanted = {
        "get": value,
        "exists": bool(entry),
        "get_entry": entry,
        "get_many": {key: value},
        "get_entries": {key: entry},
    }
    got = getattr(route, how)([key] if how in ("get_many", "get_entries") else key)
    expect(how, *((got, wanted[how]) if how in wanted else (list(got), [entry] if entry else [])))


def warmed(stack, place):
    client = stack.enter_context(SyncDHTClient.open(place, timeout=30, connect_timeout=60))
    blocking_until(lambda: [client.get(f"warm:{number}") for number in range(20)] and client._blocking._wires.by_node)
    return client


def open_routes(stack, place):
    warm = warmed(stack, place)
    view = warm.map("")
    runner = stack.enter_context(asyncio.Runner())
    mapping = SimpleNamespace(
        put=view.__setitem__,
        put_many=view.update,
        get=view.get,
        exists=view.__contains__,
        delete=lambda key, **_: view.pop(key, None) is not None,
    )
    awaited = stack.enter_context(contextlib.closing(Awaited(place, runner)))
    return {"warm": warm, "new": warm, "cached": warmed(stack, place), "asyncio": awaited, "mapping": mapping}


def choose(rng, routes, entries, method):
    is_large = any(entry and len(entry.value) > 8 * MIB for entry in entries)
    unfit = {"gRPC" if is_large else "", "asyncio" if method == "iterate_entries" else ""}
    return rng.choice([name for name in routes if hasattr(routes[name], method) and name not in unfit] + ["warm"] * 2)


def sequence(stage, place, addresses=(), *, knows_creation=True, kill=None):
    with contextlib.ExitStack() as stack:
        routes = open_routes(stack, place)
        judge = warmed(stack, place)
        model = {}
        cache = stack.enter_context(routes["cached"].cache(stage, max_stale=60))
        levels = ["QUORUM", "LINEARIZABLE", "ALL"]
        settings = [("grpc.max_receive_message_length", -1), ("grpc.enable_http_proxy", 0)]
        gateways = [over_grpc(stack.enter_context(grpc.insecure_channel(each, settings))) for each in addresses]
        with judge.lock(stage, ttl=120) as held:
            lock = held.fence
        for step in range(STEPS):
            if kill and step == STEPS * 2 // 3:
                kill(), levels.remove("ALL")
            rng = random.Random(f"{SEED} {stage} {step}")
            keys = [f"{stage}:{step // 6 + each}:" for each in rng.sample(range(3), 2)]  # New keys stay plain at first.
            routes |= {"gRPC": rng.choice(gateways)} if gateways else {}
            kind = rng.choice(PLAIN if rng.random() < 0.7 else DECIDED)
            name = choose(rng, routes, map(model.get, keys), kind if hasattr(judge, kind) else "touch")
            print(f"step {step}: {kind} by {name}")
            with (
                SyncDHTClient.open(place, timeout=30)
                if name == "new"
                else contextlib.nullcontext(routes[name]) as route
            ):
                cache.get_many(keys if name == "cached" else [])
                began = time.time() * 1000
                changes = write(rng, kind, name, route, keys, model, lock, levels)
                ended = time.time() * 1000
                for key in changes if name == "cached" and kind != "update" else ():  # An update may write nothing.
                    expect("the writer's cache", cache.get(key), changes[key][0])
                for key in keys:
                    old = model.get(key)
                    model[key] = judge.get_entry(key, consistency="ALL" if "ALL" in levels else None)
                    if key in changes:
                        compare(model[key], old, *changes[key], began, ended, knows_creation)
                    else:
                        expect("entry", model[key], old)
                    how = rng.choice(
                        ["get", "get", "exists", "get_entry", "get_many", "get_entries", "iterate_entries"]
                    )
                    reader = choose(rng, routes, [model[key]], how)
                    read(how, route if reader == name else routes[reader], key, model[key])


def race(place):
    """Blocking clients write one key at once. It must then have the value and TTL of the highest version."""
    with contextlib.ExitStack() as stack, ThreadPoolExecutor(4) as pool:
        clients = [warmed(stack, place) for _ in range(4)]
        rng = random.Random(SEED)
        for step in range(RACES):
            key = f"race:{step // 3}"
            began = time.time() * 1000
            puts = [
                (b"%d %a" % (step, ttl), ttl, rng.choice([None] * 19 + ["LINEARIZABLE"]))
                for ttl in rng.sample([None, 600, 1200, 1800], 4)
            ]
            futures = [pool.submit(client.put, key, *put) for client, put in zip(clients, puts, strict=True)]
            versions = [each.result(HANG_S) for each in futures]
            expect("puts with the highest version", versions.count(max(versions)), 1)
            value, ttl, _ = puts[versions.index(max(versions))]
            compare(
                clients[0].get_entry(key), None, value, ttl, max(versions), began - 60_000, time.time() * 1000, False
            )
            expect("get", rng.choice(clients).get(key), value)


def test_routes_in_local_mode(tmp_path):
    with SyncDHTClient.open(tmp_path, connect_timeout=HANG_S):
        race(tmp_path)
        sequence("local", tmp_path)


@pytest.mark.parametrize("nodes", [3, 5])
def test_routes_in_a_cluster_that_loses_a_node(nodes):
    with LocalCluster(nodes) as cluster:
        alive = cluster.addresses[1:]
        race(",".join(alive))
        sequence(str(nodes), ",".join(alive), alive, knows_creation=nodes == 3, kill=partial(cluster.kill, 0))
        for address in alive:
            with contextlib.closing(http.client.HTTPConnection(address, timeout=HANG_S)) as connection:
                connection.request("GET", "/metrics")
                assert re.search(rb"(?m)^dht_invariant_violations_total\S* 0", connection.getresponse().read())
