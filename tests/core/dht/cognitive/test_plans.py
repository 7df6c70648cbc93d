"""Plans on a cluster in memory."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from cluster import Cluster
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory, struct_pb2

from agi.core.dht import (
    AlreadyExists,
    DHTClient,
    InvalidKey,
    InvalidRequest,
    InvalidTTL,
    InvalidValue,
    Json,
    LockHeld,
    OutcomeUnknown,
    SyncDHTClient,
    Unavailable,
)
from agi.core.dht.cognitive import PlanCache, PlanGraph, PlanStep, Proto, Session, SyncPlanCache
from agi.core.dht.cognitive.plans import fingerprint
from agi.core.dht.protocol.wire.messages import Update


class Maker:
    """A slow planner that returns numbered plans. Its first calls raise `failures`."""

    def __init__(self, *failures: BaseException, seconds: float = 1.0, plan_id: str = "") -> None:
        self.calls = 0
        self._failures = list(failures)
        self._seconds = seconds
        self._id = plan_id

    async def __call__(self) -> PlanGraph:
        self.calls += 1
        number = self.calls
        await asyncio.sleep(self._seconds)
        if self._failures:
            raise self._failures.pop(0)
        return PlanGraph(plan_id=self._id, goal_text=f"plan {number}")


async def claims(client: DHTClient) -> list[str]:
    return [key async for key in client.iterate_keys("plan-claim:")]


async def test_a_plan_is_found_by_id_and_by_request(client: DHTClient) -> None:
    plans = PlanCache(client)
    plan = PlanGraph(plan_id="p1", goal_text="tidy up", steps=[PlanStep(step_id="a", params={"x": "1", "y": "2"})])
    assert await plans.get("p1") is None
    assert await plans.find("tidy") is None
    assert await plans.put(plan, request={"task": "tidy", "room": 3}) == plan
    assert await plans.get("p1") == plan == await plans.find({"room": 3, "task": "tidy"})
    assert await plans.find({"task": "tidy"}) is None
    made = await plans.put({"goal_text": "wash up", "steps": [{"step_id": "b"}]})
    assert made.plan_id
    assert await plans.get(made.plan_id) == made
    assert await plans.delete("p1")
    assert not await plans.delete("p1")
    assert await plans.find({"room": 3, "task": "tidy"}) is None


async def test_a_plan_never_changes(client: DHTClient) -> None:
    plans = PlanCache(client)
    plan = await plans.put({"plan_id": "p1", "goal_text": "tidy up"})
    await plans.put(plan)
    before = await client.scan()
    with pytest.raises(AlreadyExists, match="another plan has the id 'p1'"):
        await plans.put({"plan_id": "p1", "goal_text": "wash up"}, request="wash")
    assert await client.scan() == before


async def test_plans_expire(cluster: Cluster, client: DHTClient) -> None:
    plans = PlanCache(client, ttl_seconds=100)
    await plans.put({"plan_id": "p1"}, request="r")
    cluster.pass_time(90_000)
    await plans.put({"plan_id": "p1"}, request="r")
    cluster.pass_time(90_000)
    assert await plans.find("r"), "storing it again has renewed it"
    cluster.pass_time(90_000)
    assert await plans.find("r") is None
    assert await plans.get("p1") is None


async def test_a_hundred_concurrent_callers_create_one_plan(cluster: Cluster) -> None:
    caches = [PlanCache(await cluster.client()) for _ in range(4)]
    make = Maker(seconds=40)
    found = await asyncio.gather(*(caches[i % 4].get_or_make("tidy up", make) for i in range(100)))
    assert make.calls == 1
    assert {plan.goal_text for plan in found} == {"plan 1"}
    assert len({id(plan) for plan in found}) == 100, "each has a plan of its own"
    assert (await caches[0].get_or_make("tidy up", make)).goal_text == "plan 1"
    assert make.calls == 1
    assert (await caches[0].get_or_make("wash up", make)).goal_text == "plan 2"
    assert await claims(caches[0]._client) == []


async def test_waiters_in_one_process_share_the_error(cluster: Cluster) -> None:
    here = PlanCache(await cluster.client())
    there = PlanCache(await cluster.client())
    fails = Maker(ValueError("no model"))
    works = Maker()
    calls = [asyncio.ensure_future(here.get_or_make("r", fails)) for _ in range(10)]
    await asyncio.sleep(0.5)
    others = [asyncio.ensure_future(there.get_or_make("r", works)) for _ in range(10)]
    assert [str(error) for error in await asyncio.gather(*calls, return_exceptions=True)] == ["no model"] * 10
    assert {plan.goal_text for plan in await asyncio.gather(*others)} == {"plan 1"}
    assert (fails.calls, works.calls) == (1, 1)
    assert (await here.get_or_make("r", fails)).goal_text == "plan 1"


async def test_waiter_takes_over_from_a_cancelled_caller(client: DHTClient) -> None:
    plans = PlanCache(client)
    make = Maker()
    calls = [asyncio.ensure_future(plans.get_or_make("r", make)) for _ in range(5)]
    await asyncio.sleep(0.5)
    calls[0].cancel()
    found = await asyncio.gather(*calls, return_exceptions=True)
    assert isinstance(found[0], asyncio.CancelledError)
    assert make.calls == 2
    assert {plan.goal_text for plan in found[1:]} == {"plan 2"}  # type: ignore[union-attr]


async def test_another_process_takes_over_from_a_dead_one(cluster: Cluster) -> None:
    dead = await cluster.client()
    living = PlanCache(await cluster.client())
    first = asyncio.ensure_future(PlanCache(dead).get_or_make("r", Maker(seconds=1000), lease=5))
    await asyncio.sleep(1)
    make = Maker()
    second = asyncio.ensure_future(living.get_or_make("r", make))
    await asyncio.sleep(20)
    assert not make.calls, "a claim is renewed while its maker works"
    await dead.close()
    assert (await second).goal_text == "plan 1"
    assert make.calls == 1
    first.cancel()
    await asyncio.gather(first, return_exceptions=True)


async def test_waiters_are_notified_instead_of_polling(cluster: Cluster) -> None:
    here = PlanCache(await cluster.client())
    there = PlanCache(await cluster.client())
    first = asyncio.ensure_future(here.get_or_make("r", Maker(seconds=11.3)))
    await asyncio.sleep(1)
    second = asyncio.ensure_future(there.get_or_make("r", Maker()))
    await asyncio.sleep(0.5)
    asked = []
    cluster.rule(lambda src, dst, message: asked.append(message) if isinstance(message, Update) else None)
    await first
    done = asyncio.get_running_loop().time()
    assert (await second).goal_text == "plan 1"
    assert asyncio.get_running_loop().time() - done < 0.05
    assert len(asked) < 15


async def test_a_claim_outlives_failed_renewals(
    cluster: Cluster, client: DHTClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    put = client.put
    failures = [OutcomeUnknown("the link broke"), Unavailable("no quorum"), Unavailable("no quorum")]

    async def shaky(key: str, value: bytes, **options: Any) -> int:
        if options.get("if_version") and failures:
            error = failures.pop(0)
            if isinstance(error, OutcomeUnknown):
                await put(key, value, **options)
            raise error
        return await put(key, value, **options)

    monkeypatch.setattr(client, "put", shaky)
    make = Maker(seconds=30)
    other = Maker()
    first = asyncio.ensure_future(PlanCache(client).get_or_make("r", make, lease=9))
    await asyncio.sleep(25)
    assert (await PlanCache(await cluster.client()).get_or_make("r", other)).goal_text == "plan 1"
    assert (await first).goal_text == "plan 1"
    assert not failures
    assert (make.calls, other.calls) == (1, 0)


async def test_a_waiting_caller_times_out(cluster: Cluster) -> None:
    here = PlanCache(await cluster.client())
    there = PlanCache(await cluster.client())
    first = asyncio.ensure_future(here.get_or_make("r", Maker(seconds=30)))
    await asyncio.sleep(1)
    for plans in (here, there):
        with pytest.raises(LockHeld, match="timed out after 2 s waiting for another caller's plan"):
            await plans.get_or_make("r", Maker(), timeout=2)
    assert (await first).goal_text == "plan 1"


async def test_a_waiting_caller_outlasts_one_with_a_shorter_timeout(cluster: Cluster) -> None:
    here = PlanCache(await cluster.client())
    there = PlanCache(await cluster.client())
    first = asyncio.ensure_future(here.get_or_make("r", Maker(seconds=10)))
    await asyncio.sleep(1)
    calls = (there.get_or_make("r", Maker(), timeout=timeout) for timeout in (2, 600))
    hasty, patient = await asyncio.gather(*calls, return_exceptions=True)
    assert isinstance(hasty, LockHeld)
    assert patient == await first


async def test_a_plan_that_cannot_be_stored_is_still_returned(
    client: DHTClient, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    plans = PlanCache(client)
    make = Maker()

    async def down(*_: Any, **__: Any) -> bytes:
        raise Unavailable("no quorum")

    monkeypatch.setattr(client, "transact", down)
    with caplog.at_level(logging.WARNING, "agi.core.dht.cognitive"):
        found = await asyncio.gather(*(plans.get_or_make("r", make) for _ in range(3)))
    assert make.calls == 1
    assert {plan.goal_text for plan in found} == {"plan 1"}
    assert "was made but not stored: no quorum" in caplog.text


async def test_generated_plan_may_not_reuse_an_existing_id(client: DHTClient) -> None:
    plans = PlanCache(client)
    await plans.put({"plan_id": "p1", "goal_text": "old"})
    with pytest.raises(AlreadyExists):
        await plans.get_or_make("r", Maker(plan_id="p1"))
    assert await plans.find("r") is None
    assert await claims(client) == []


async def test_plans_may_be_dicts(client: DHTClient) -> None:
    plans = PlanCache(client, codec=Json())
    plan = await plans.put({"plan_id": "p1", "steps": [{"params": {"deep": [1, 2.5]}}]}, request="r")
    assert await plans.find("r") == plan == {"plan_id": "p1", "steps": [{"params": {"deep": [1, 2.5]}}]}
    assert (await plans.put({"goal": "x"}))["plan_id"]
    with pytest.raises(InvalidValue, match="the stored value is not a valid PlanGraph"):
        await PlanCache(client).get("p1")


async def test_plans_may_be_messages_of_another_package(client: DHTClient) -> None:
    file = descriptor_pb2.FileDescriptorProto()
    PlanGraph.DESCRIPTOR.file.CopyToProto(file)
    text = file.SerializeToString().replace(b"agi.dht.cognitive.v1", b"agi.other.package.v1")
    pool = descriptor_pool.DescriptorPool()
    pool.AddSerializedFile(struct_pb2.DESCRIPTOR.serialized_pb)
    pool.Add(descriptor_pb2.FileDescriptorProto.FromString(text))
    other = message_factory.GetMessageClass(pool.FindMessageTypeByName("agi.other.package.v1.PlanGraph"))
    theirs = PlanCache(client, codec=Proto(other))
    made = await theirs.put(other(plan_id="p1", goal_text="tidy up"), request="r")
    assert type(made) is other
    assert await theirs.find("r") == made
    assert await PlanCache(client).get("p1") == PlanGraph(plan_id="p1", goal_text="tidy up")
    with pytest.raises(InvalidValue, match="expected a PlanGraph or a dict"):
        await theirs.put(PlanGraph(plan_id="p2"))


async def test_invalid_arguments_change_nothing(client: DHTClient) -> None:
    plans = PlanCache(client)

    async def wrong() -> Any:
        return Session()

    calls: list[tuple[type[Exception], str, Callable[[], Any]]] = [
        (InvalidValue, "expected a PlanGraph or a dict of its fields; got Session", lambda: plans.put(Session())),  # type: ignore[arg-type]
        (InvalidValue, "expected a PlanGraph or a dict", lambda: plans.get_or_make("r", wrong)),
        (InvalidValue, 'no field named "goal"', lambda: plans.put({"goal": "x"})),
        (InvalidKey, "plan_id must be at most 512 bytes", lambda: plans.put({"plan_id": "x" * 513})),
        (InvalidKey, "plan_id", lambda: plans.get("")),
        (InvalidValue, "request must be a string or JSON-serializable", lambda: plans.find({"x": object()})),
        (InvalidValue, "request must be a string", lambda: plans.put({}, request=[float("nan")])),
        (InvalidTTL, "lease must be 1 to 3600 seconds", lambda: plans.get_or_make("r", Maker(), lease=0)),
        (InvalidTTL, "timeout must be", lambda: plans.get_or_make("r", Maker(), timeout="x")),  # type: ignore[arg-type]
        (InvalidRequest, "plan", lambda: PlanCache(client, codec=Json()).put([1])),  # type: ignore[misc]
    ]
    for error, text, call in calls:
        with pytest.raises(error, match=text):
            await call()
    assert await client.scan() == []


def test_threads_make_one_plan(sync_client: SyncDHTClient) -> None:
    calls: list[threading.Thread] = []

    def make() -> PlanGraph:
        calls.append(threading.current_thread())
        threading.Event().wait(0.2)
        return PlanGraph(goal_text=f"plan {len(calls)}")

    def interrupted() -> PlanGraph:
        raise KeyboardInterrupt

    with ThreadPoolExecutor(20) as pool:
        plans = SyncPlanCache(sync_client)
        with pytest.raises(KeyboardInterrupt):
            plans.get_or_make("r", interrupted)
        found = list(pool.map(lambda _: plans.get_or_make("r", make), range(20)))
        assert len(calls) == 1
        assert calls[0].name != "dht-client"
        assert {plan.goal_text for plan in found} == {"plan 1"}
        assert plans.find("r") == found[0] == plans.get(found[0].plan_id)
        with pytest.raises(ZeroDivisionError):
            plans.get_or_make("other", lambda: PlanGraph(schema_version=1 // 0))
        assert SyncPlanCache(sync_client, codec=Json()).get_or_make("dict", lambda: {"goal": 1})["goal"] == 1


async def test_a_plain_function_may_make_a_plan(client: DHTClient) -> None:
    plans = PlanCache(client)
    plan = await plans.get_or_make("plain", lambda: PlanGraph(goal_text="tidy up"))
    assert await plans.find("plain") == plan
    assert plan.goal_text == "tidy up"


@pytest.mark.parametrize("end", ["deleted", "expired"])
async def test_a_reused_id_does_not_answer_the_old_request(cluster: Cluster, client: DHTClient, end: str) -> None:
    plans = PlanCache(client)
    tea = await plans.put({"plan_id": "p1", "goal_text": "tea"}, request="tea")
    if end == "deleted":
        await plans.delete("p1")
    else:
        await PlanCache(client, ttl_seconds=1).put(tea)
        cluster.pass_time(2000)
    mop = await plans.put({"plan_id": "p1", "goal_text": "mop"}, request="mop")
    assert await plans.find("tea") is None
    assert await plans.find("mop") == mop
    new = await plans.get_or_make("tea", lambda: PlanGraph(goal_text="tea"))
    assert new.goal_text == "tea"
    assert await plans.find("tea") == new


async def test_requests_that_earlier_versions_stored_are_found(client: DHTClient) -> None:
    """They stored only the plan's id for a request."""
    plans = PlanCache(client, codec=Json())
    key = f"plan-request:{fingerprint('tea')}"
    old = await plans.put({"plan_id": "old"})
    await client.put(key, b"old")
    assert await plans.find("tea") == old
    new = await plans.put({"plan_id": "new", "a": 1, "b": 2}, request="tea")
    await plans.put({"b": 2, "a": 1.0, "plan_id": "new"})
    assert await client.get(key) == b"new"
    assert await plans.find("tea") == new
    await client.put(key, b"old")
    assert await plans.find("tea") == old


@pytest.mark.parametrize("callers", [1, 2])
async def test_a_stored_plan_needs_no_time_to_wait(client: DHTClient, callers: int) -> None:
    plans = PlanCache(client)
    plan = await plans.put({}, request="r")
    calls = (plans.get_or_make("r", PlanGraph, timeout=0) for _ in range(callers))
    assert await asyncio.gather(*calls) == [plan] * callers
