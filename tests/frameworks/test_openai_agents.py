"""A session behaves like the SDK's SQLite session, and supports a full agent run."""

from __future__ import annotations

import random
from functools import partial
from types import SimpleNamespace
from unittest import mock

import pytest
from agents import Agent, Runner, RunState, SQLiteSession, function_tool, set_tracing_disabled
from agents.extensions.memory import EncryptedSession
from agents.memory import OpenAIResponsesCompactionSession, Session
from agents.testing import ScriptedModel, assistant_message, function_call
from cryptography.fernet import InvalidToken

from agi.core.dht import InvalidRequest
from agi.core.dht.integrations.openai_agents import DHTSession

HISTORY = [{"role": ("user", "assistant")[number % 2], "content": f"message {number}"} for number in range(30)]
SUMMARY = {"type": "compaction", "encrypted_content": "the summary"}
OTHER = {"role": "user", "content": "from another writer"}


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


def compacting(session, meanwhile=None):
    async def compact(**_):
        if meanwhile:
            await meanwhile()
        return SimpleNamespace(output=[SUMMARY], usage=None)

    client = SimpleNamespace(responses=SimpleNamespace(compact=compact))
    return OpenAIResponsesCompactionSession(
        "ada", session, client=client, compaction_mode="input", should_trigger_compaction=lambda _: True
    )


def encrypted(session, key="key"):
    return EncryptedSession("ada", session, key)


async def run_a_turn(session):
    set_tracing_disabled(True)
    await Runner.run(Agent("guide", model=ScriptedModel([[assistant_message("Bye.")]])), "Thanks", session=session)


@pytest.mark.parametrize("limit", [None, 5])
@pytest.mark.parametrize("encryption", ["none", "outer", "inner"])
@pytest.mark.parametrize("how", ["automatic", "beside a writer", "after an expiry", "manual"])
async def test_compaction_ends_as_with_the_sqlite_session(client, prefix, limit, encryption, how) -> None:
    async def outcome(session):
        plain = session if encryption == "none" else encrypted(session)
        meanwhile = (lambda: plain.add_items([OTHER])) if how == "beside a writer" else None
        wrapper = encrypted(compacting(session, meanwhile)) if encryption == "outer" else compacting(plain, meanwhile)
        if how == "after an expiry":
            expired = encrypted(session)
            expired.cipher = SimpleNamespace(encrypt=partial(expired.cipher.encrypt_at_time, current_time=1))
            await (session if encryption == "none" else expired).add_items(HISTORY)
        await plain.add_items(HISTORY)
        await (wrapper.run_compaction({"force": True}) if how == "manual" else run_a_turn(wrapper))
        return await plain.get_items(1000), len(await session.get_items(1000))

    ours = DHTSession(client, "ada", prefix=prefix, session_settings={"limit": limit})
    ours.clear_session = None  # A kill after it would leave nothing.
    theirs = SQLiteSession("ada", session_settings={"limit": limit})
    items, stored = await outcome(ours)
    assert (items, stored) == await outcome(theirs)
    assert items[-1] == (OTHER if how == "beside a writer" else SUMMARY)
    theirs.close()


@pytest.mark.parametrize("encryption", ["none", "outer", "inner"])
@pytest.mark.parametrize("change", ["add", "pop"])
async def test_a_manual_compaction_keeps_what_another_writer_does(client, prefix, encryption, change) -> None:
    session, other = (DHTSession(client, "ada", prefix=prefix) for _ in range(2))
    if encryption != "none":
        other = encrypted(other)
    await other.add_items(HISTORY)
    meanwhile = partial(other.add_items, [OTHER]) if change == "add" else other.pop_item
    wrapper = compacting(encrypted(session) if encryption == "inner" else session, meanwhile)
    await (encrypted(wrapper) if encryption == "outer" else wrapper).run_compaction({"force": True})
    assert await other.get_items() == ([*HISTORY, OTHER] if change == "add" else HISTORY[:-1])


@pytest.mark.parametrize("encryption", ["none", "outer", "inner"])
@pytest.mark.parametrize("approval", ["none", "in memory", "stored"])
async def test_runs_with_tools_compact_as_with_the_sqlite_session(client, prefix, encryption, approval) -> None:
    @function_tool(needs_approval=approval != "none")
    def weather() -> str:
        return "sunny"

    async def outcome(session):
        wrapper = compacting(encrypted(session) if encryption == "inner" else session)
        wrapper = encrypted(wrapper) if encryption == "outer" else wrapper
        for number in range(2):
            await wrapper.add_items([OTHER])
            model = ScriptedModel([[function_call("weather", {}, call_id=str(number))], [assistant_message("Sunny.")]])
            agent = Agent("guide", model=model, tools=[weather])
            state = (await Runner.run(agent, "How is Rome?", session=wrapper)).to_state()
            if approval == "stored":
                state = await RunState.from_json(agent, state.to_json())
            for request in state.get_interruptions():
                state.approve(request)
                await Runner.run(agent, state, session=wrapper)
        return await wrapper.get_items()

    set_tracing_disabled(True)
    theirs = SQLiteSession("ada")
    items = await outcome(DHTSession(client, "ada", prefix=prefix))
    assert items == await outcome(theirs)
    assert approval != "none" or items == [SUMMARY]
    theirs.close()


async def test_compaction_does_not_bypass_a_subclass(client, prefix) -> None:
    added = []

    class Logged(DHTSession):
        async def add_items(self, items):
            added.extend(items)
            await super().add_items(items)

    session = Logged(client, "ada", prefix=prefix)
    await run_a_turn(compacting(session))
    assert await session.get_items() == added[-1:] == [SUMMARY]


async def test_a_pop_with_the_wrong_key_removes_nothing(client, prefix) -> None:
    session = DHTSession(client, "ada", prefix=prefix)
    await encrypted(session).add_items(HISTORY)
    with pytest.raises(InvalidToken):
        await encrypted(session, "another key").pop_item()
    assert await encrypted(session).pop_item() == HISTORY[-1]
    assert await encrypted(session).get_items() == HISTORY[:-1]
