"""Test data that spans several keys per item: large values and agent records.

The key layout is internal, so the data is compared through the API, using calls that the released version already had.
"""

from __future__ import annotations

import hashlib
from typing import Any

from agi.core.dht import DHTClient
from agi.core.dht.cognitive import AgentStates, MemoryIndex, PlanCache, Sessions, SkillRegistry, as_dict
from lab.chunked import put_chunked

KEYS = ("a film", "large:piece:", "large:work:", "session", "plan", "agent:", "skill", "mem")
"""All keys of this data begin with one of these."""
SESSIONS = {"short": 3, "long": 150}
"""The turns of each session. The older ones of a long session have keys of their own."""


def _shown(record: Any) -> dict[str, Any]:
    """Returns the fields that are set. Later versions may have more."""
    return {name: value for name, value in as_dict(record).items() if value}


async def write(client: DHTClient) -> None:
    """Writes records of every kind."""
    await put_chunked(client, "a film", b"an earlier cut" * 100_000)
    await put_chunked(client, "a film", b"frame " * 500_000)
    sessions = Sessions(client)
    for name, count in SESSIONS.items():
        await sessions.create(name, user_id="ada", data={"mood": "calm"})
        for start in range(0, count, 50):
            turns = [{"turn_id": f"t{i}", "text": f"turn {i}"} for i in range(start, min(start + 50, count))]
            await sessions.append(name, turns)
    await sessions.create("ended")
    await sessions.end("ended")
    plan = {"plan_id": "tea", "steps": [{"step_id": "1"}]}
    await PlanCache(client, ttl_seconds=None).put(plan, request={"task": "make tea"})
    await AgentStates(client).put({"agent_id": "a1", "data": {"step": 1}})
    await AgentStates(client).update("a1", lambda state: state.data.update({"step": 2}))
    skills = SkillRegistry(client)
    await skills.register({"skill_id": "grasp", "name": "Grasp"})
    await skills.register({"skill_id": "grasp", "name": "Grasp a cup", "preconditions": ["cup seen"]})
    await skills.record("grasp", success=True, duration_ms=900)
    for number in range(5):
        await MemoryIndex(client).put(
            {"memory_type": "episode", "key": f"e{number}", "uri": f"file:{number}", "session_id": "short"}
        )


async def read(client: DHTClient) -> dict[str, Any]:
    """Returns all records, as JSON can hold them."""
    sessions = Sessions(client)
    skills = SkillRegistry(client)
    plans = PlanCache(client, ttl_seconds=None)
    film = await client.get("a film", consistency="linearizable")
    plan = await plans.find({"task": "make tea"})
    grasp = await skills.current("grasp")
    state = await AgentStates(client).get("a1")
    assert film is not None
    assert plan is not None
    assert grasp is not None
    assert state is not None
    return {
        "film": {"bytes": len(film), "sha256": hashlib.sha256(film).hexdigest()},
        "sessions": {name: [_shown(turn) for turn in await sessions.turns(name)] for name in SESSIONS},
        "ended": await sessions.get("ended"),
        "plan": _shown(plan),
        "state": _shown(state.value),
        "skill": _shown(grasp),
        "skills": await skills.versions("grasp"),
        "times used": _shown(await skills.stats("grasp")),
        "memories": [_shown(ref) for ref in await MemoryIndex(client).newest("episode", session_id="short")],
    }
