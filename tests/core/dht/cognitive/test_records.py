"""The services keep a record exactly or refuse it, and their errors name no internal key."""

from __future__ import annotations

import random
from unittest import mock

import pytest

from agi.core.dht import BatchError, DHTClient, InvalidValue, Unavailable
from agi.core.dht.cognitive import (
    AgentState,
    AgentStates,
    MemoryIndex,
    PlanCache,
    Proto,
    Sessions,
    SkillRegistry,
    as_dict,
)
from agi.core.dht.cognitive.record_types import KINDS


def random_data(rng: random.Random):
    integer = rng.choice((1, -1)) * ((1 << rng.choice((4, 52, 53, 63, 200))) + rng.randint(-1, 1))
    value = rng.choice((None, True, "é", integer, integer, rng.random(), 1e18, 1e300))
    for _ in range(rng.choice((0, 0, 1, 3, rng.randint(28, 52), 2000))):
        value = rng.choice(([value], {"in": value}, {"in": value}))
    return {"x": value}


def random_fields(descriptor, rng: random.Random):
    """Returns a dict with a value for every field of a message type."""

    def value(field):
        if field.message_type is not None:
            is_struct = field.message_type.name == "Struct"
            return {"n": rng.getrandbits(53)} if is_struct else random_fields(field.message_type, rng)
        if field.type in (field.TYPE_STRING, field.TYPE_BOOL):
            return f"é{rng.random()}" if field.type == field.TYPE_STRING else rng.random() < 0.5
        return rng.getrandbits(31 if field.type in (field.TYPE_INT32, field.TYPE_UINT32) else 63)

    def values(field):
        if field.message_type is not None and field.message_type.GetOptions().map_entry:
            return {"key": str(rng.random())}
        return [value(field) for _ in range(rng.randint(0, 2))] if field.is_repeated else value(field)

    return {field.name: values(field) for field in descriptor.fields}


@pytest.mark.parametrize("kind", KINDS.values())
def test_every_record_type_keeps_its_fields(kind) -> None:
    rng = random.Random(1)
    codec = Proto(kind)
    for _ in range(20):
        fields = random_fields(kind.DESCRIPTOR, rng)
        assert as_dict(codec.decode(codec.encode(fields))) == fields


@pytest.mark.parametrize("way", ["put", "put a message", "update", "create a session", "update a session"])
async def test_data_is_kept_or_refused(client: DHTClient, way: str) -> None:
    rng = random.Random(way)
    agents = AgentStates(client)
    sessions = Sessions(client)
    kept = 0

    async def read(name):
        if "session" in way:
            return await sessions.get(name)
        stored = await agents.get(name)
        return stored and stored.value

    for name in map(str, range(80)):
        data = random_data(rng)
        try:
            message = AgentState(agent_id=name)
            message.data.update(data)
        except RecursionError:
            if "update" in way or "message" in way:
                continue
        before = await sessions.create(name) if way == "update a session" else None
        try:
            if way.startswith("put"):
                await agents.put({"agent_id": name, "data": data} if way == "put" else message)
            elif way == "create a session":
                await sessions.create(name, data=data)
            else:
                service = agents if way == "update" else sessions
                await service.update(name, lambda record, data=data: record.data.update(data))
        except InvalidValue:
            assert await read(name) == before
        else:
            assert as_dict(await read(name))["data"] == data
            kept += 1
    assert 20 < kept < 70


async def test_a_stored_state_can_be_written_back(client: DHTClient) -> None:
    agents = AgentStates(client)
    data = {"flops": 1e18, "limit": 2.0**53, "huge": [1e300]}
    await client.put("agent:a", AgentState(agent_id="a", data=data).SerializeToString())
    for form in (lambda state: state, as_dict, lambda state: {"agent_id": "a", "data": state.data}):
        await agents.put(form((await agents.get("a")).value))
    assert as_dict(await agents.update("a", lambda state: state.data.update({"step": 1})))["data"] == data | {"step": 1}


async def test_no_service_raises_a_batch_error(client: DHTClient) -> None:
    plans, memories, skills, sessions = PlanCache(client), MemoryIndex(client), SkillRegistry(client), Sessions(client)
    await memories.put({"memory_type": "m", "key": "1"}, vector=[1])
    await skills.register({"skill_id": "grasp"})
    await sessions.create("s")
    await sessions.append("s", [{"text": "hello"}] * 100)
    failing = mock.AsyncMock(side_effect=BatchError({"internal": Unavailable("no quorum")}))
    with mock.patch.object(type(client), "get_many", failing):
        for call in (
            plans.find("task"),
            plans.get_or_make("task", dict),
            memories.get_many("m", ["1"]),
            memories.newest("m"),
            memories.nearest("m", [1]),
            skills.find(),
            sessions.turns("s"),
        ):
            with pytest.raises(Unavailable, match=r"^no quorum$"):
                await call
