"""Agent states on a cluster in memory."""

from __future__ import annotations

import asyncio
import copy
from typing import Any

import pytest
from cluster import Cluster

from agi.core.dht import DHTClient, InvalidKey, InvalidRequest, InvalidValue, SyncDHTClient, VersionConflict
from agi.core.dht.cognitive import AgentState, AgentStates, Session, Sessions, SyncAgentStates, as_dict


async def test_a_state_is_replaced_only_at_its_version(client: DHTClient) -> None:
    agents = AgentStates(client)
    assert await agents.get("a") is None
    first = await agents.put({"agent_id": "a", "data": {"step": 1, "plan": ["x", None]}, "metadata": {"k": "v"}})
    stored = await agents.get("a")
    assert stored is not None
    assert stored.version == first
    assert stored.value.updated_ms > 0
    assert as_dict(stored.value)["data"] == {"step": 1, "plan": ["x", None]}
    stored.value.data["step"] = 2
    second = await agents.put(stored.value, if_version=first)
    for version in (first, 0):
        with pytest.raises(VersionConflict) as conflict:
            await agents.put({"agent_id": "a"}, if_version=version)
        assert conflict.value.version == second
    assert await agents.put({"agent_id": "b"}, if_version=0)
    assert await agents.delete("a")
    assert not await agents.delete("a")


async def test_updates_lose_nothing(cluster: Cluster) -> None:
    agents = [AgentStates(await cluster.client()) for _ in range(2)]

    def more(state: AgentState) -> None:
        state.data["n"] = state.data["n"] + 1

    await agents[0].put({"agent_id": "a", "data": {"n": 0}})
    await asyncio.gather(*(agents[i % 2].update("a", more) for i in range(20)))
    stored = await agents[0].get("a")
    assert stored is not None
    assert stored.value.data["n"] == 20


async def test_reading_a_missing_field_does_not_create_it(client: DHTClient) -> None:
    def look(state: AgentState) -> None:
        with pytest.raises(ValueError, match="not set"):
            state.data["missing"]

    assert as_dict((await AgentStates(client).update("a", look)).data) == {}


async def test_all_states_come_in_order_and_expire(cluster: Cluster, client: DHTClient) -> None:
    agents = AgentStates(client)
    for name in ("b", "a:1", "c"):
        await agents.put(AgentState(agent_id=name), ttl_seconds=100 if name == "b" else None)
    assert [state.agent_id async for state in agents.iterate()] == ["a:1", "b", "c"]
    cluster.pass_time(110_000)
    assert [state.agent_id async for state in agents.iterate()] == ["a:1", "c"]


async def test_invalid_states_change_nothing(client: DHTClient) -> None:
    agents = AgentStates(client)
    wrong: list[tuple[type[Exception], Any]] = [
        (InvalidKey, {}),
        (InvalidKey, AgentState(agent_id="x" * 513)),
        (InvalidValue, Session(session_id="a")),
        (InvalidValue, {"agent_id": "a", "date": {}}),
        (InvalidValue, {"agent_id": "a", "data": {"n": 1 << 60}}),
        (InvalidValue, {"agent_id": "a", "metadata": {"x": "y" * 9_000_000}}),
    ]
    for error, state in wrong:
        with pytest.raises(error):
            await agents.put(state)
    with pytest.raises(InvalidRequest, match="must not modify agent_id"):
        await agents.update("a", lambda state: setattr(state, "agent_id", "b"))
    assert await client.scan() == []


def test_sync_api_matches_the_async_api(sync_client: SyncDHTClient) -> None:
    agents = SyncAgentStates(sync_client)
    for i in range(250):
        agents.put({"agent_id": f"{i:03}"})
    agents.update("007", lambda state: state.metadata.update({"seen": "yes"}))
    stored = agents.get("007")
    assert stored is not None
    assert stored.value.metadata["seen"] == "yes"
    assert [state.agent_id for state in agents.iterate()] == [f"{i:03}" for i in range(250)]
    some = agents.iterate()
    assert next(some).agent_id == "000"
    some.close()  # type: ignore[attr-defined]  # It is a generator.
    assert agents.delete("007")


async def test_a_coroutine_function_cannot_change_a_state(client: DHTClient) -> None:
    async def change(state) -> None:
        state.data["a"] = 1

    with pytest.raises(InvalidRequest, match="must not be async"):
        await AgentStates(client).update("a", change)


@pytest.mark.parametrize("kind", [AgentStates, Sessions])
async def test_update_checks_numbers_as_put_does(client: DHTClient, kind: Any) -> None:
    service = kind(client)
    data = {"large": 1e20}
    await (service.create("a", data=data) if kind is Sessions else service.put({"agent_id": "a", "data": data}))
    before = await client.scan()
    for number in (float("nan"), float("inf")):
        for place, new in (("data.n", {"n": number}), ("data.l.n", {"l": [1, {"n": number}]})):
            with pytest.raises(InvalidValue, match=f"in {place} must be"):
                await service.update("a", lambda record, new=new: record.data.update(new))
    assert await client.scan() == before
    exact = {"n": 2**53 - 1, "bound": 1e300, "text": "x"}
    record = await service.update("a", lambda record: record.data.update(exact))
    assert dict(record.data.items()) == {**data, **exact}
    for number in (1234567890123456789, -(2**53) - 1, 2**128 - 1, 6.02e23):
        for place, new in (("data.n", {"n": number}), ("data.l.n", {"l": [1, {"n": number * 3}]})):
            with pytest.raises(InvalidValue, match=f"{place} is .* may be an integer"):
                await service.update("a", lambda record, new=new: record.data.update(new))
    assert (await service.update("a", lambda _: None)).data == record.data


async def test_update_stores_a_returned_record(client: DHTClient) -> None:
    agents = AgentStates(client)
    sessions = Sessions(client)
    await agents.put({"agent_id": "a", "data": {"step": 1}}, ttl_seconds=600)
    await sessions.create("s", data={"step": 1})

    def changed_copy(record):
        record = copy.deepcopy(record)
        record.data["step"] = 2
        return record

    assert (await sessions.update("s", changed_copy)).data["step"] == 2
    assert (await agents.update("a", changed_copy, keep_ttl=True)).data["step"] == 2
    assert (await client.get_entry("agent:a")).expires_ms is not None
    assert (await agents.update("a", lambda _: AgentState(metadata={"k": "v"}))).metadata == {"k": "v"}
    assert (await agents.update("a", lambda state: state.metadata.pop("k"))).metadata == {}


async def test_the_listing_skips_an_agents_other_keys(client: DHTClient, caplog: pytest.LogCaptureFixture) -> None:
    agents = AgentStates(client)
    await agents.put({"agent_id": "a:1"})
    await client.put_many({"agent:a:1:notes": b"free text", "agent:a:1:empty": b""})
    assert [state.agent_id async for state in agents.iterate()] == ["a:1"]
    assert "skipped 2 keys" in caplog.text
