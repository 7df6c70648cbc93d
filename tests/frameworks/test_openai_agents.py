"""A session behaves like the SDK's SQLite session, and supports a full agent run."""

from __future__ import annotations

import random
from unittest import mock

import pytest
from agents import Agent, Runner, SQLiteSession, function_tool, set_tracing_disabled
from agents.memory import OpenAIResponsesCompactionSession, Session
from agents.testing import ScriptedModel, assistant_message, function_call

from agi.core.dht import InvalidRequest
from agi.core.dht.integrations.openai_agents import DHTSession


@pytest.mark.parametrize("limit", [None, 3])
async def test_random_calls_match_the_sqlite_session(client, prefix, limit) -> None:
    rng = random.Random(3)
    settings = {"limit": limit}
    ours = DHTSession(client, "a:b", prefix=prefix, session_settings=settings)
    theirs = SQLiteSession("a:b", session_settings=settings)
    assert isinstance(ours, Session)
    for number in range(250):
        what = rng.random()
        if what < 0.5:
            size = rng.choice((1, 10, 2000, 60_000))
            items = [{"role": "user", "content": f"{number} \u00e9 {each}" * size} for each in range(rng.randint(0, 4))]
            calls = [session.add_items(items) for session in (ours, theirs)]
        elif what < 0.8:
            calls = [session.pop_item() for session in (ours, theirs)]
        elif what < 0.98:
            newest = rng.choice((None, 0, 1, 2, 7, 1000))
            calls = [session.get_items(newest) for session in (ours, theirs)]
        else:
            calls = [session.clear_session() for session in (ours, theirs)]
        assert await calls[0] == await calls[1]
    theirs.close()


async def test_a_run_continues_the_previous_conversation(client, prefix) -> None:
    set_tracing_disabled(True)

    @function_tool
    def weather(city: str) -> str:
        return f"{city} is sunny"

    first = ScriptedModel([[function_call("weather", {"city": "Rome"}, call_id="1")], [assistant_message("Sunny.")]])
    agent = Agent("guide", model=first, tools=[weather])
    await Runner.run(agent, "How is Rome?", session=DHTSession(client, "ada", prefix=prefix))

    second = ScriptedModel([[assistant_message("You asked about Rome.")]])
    session = DHTSession(client, "ada", prefix=prefix)
    result = await Runner.run(Agent("guide", model=second), "What did I ask?", session=session)
    assert result.final_output == "You asked about Rome."
    asked = str(second.last_call.input)
    assert "How is Rome?" in asked
    assert "Rome is sunny" in asked
    assert len(await session.get_items()) == 6


async def test_invalid_input_raises_and_stores_nothing(client, prefix) -> None:
    with pytest.raises(InvalidRequest, match=r"DHTSession\(client, 'ada'\)"):
        DHTSession(client)
    session = DHTSession(client, "ada", prefix=prefix)
    with pytest.raises(TypeError):
        await session.add_items([{"content": "a"}, {"content": object()}])
    assert await session.get_items() == []


async def test_a_limit_behind_a_wrapper_sends_no_output_without_its_call(client, prefix) -> None:
    set_tracing_disabled(True)
    inner = DHTSession(client, "ada", prefix=prefix, session_settings={"limit": 2})
    call = {"type": "function_call", "call_id": "1", "name": "weather", "arguments": "{}"}
    output = {"type": "function_call_output", "call_id": "1", "output": "rain"}
    await inner.add_items([call, output, {"role": "assistant", "content": "It rains."}])
    session = OpenAIResponsesCompactionSession(
        "ada", inner, client=mock.Mock(), should_trigger_compaction=lambda _: False
    )
    result = await Runner.run(
        Agent("guide", model=ScriptedModel([[assistant_message("Bye.")]])), "Thanks", session=session
    )
    assert [item.get("content") for item in result.input] == ["It rains.", "Thanks"]
