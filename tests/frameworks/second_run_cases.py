"""The rows of test_second_run.py: how to use each integration and service step by step.

An integration gets its row from its `Case`. It needs one of its own only if it keeps a history or can delete.
"""

from __future__ import annotations

import asyncio
import inspect
from dataclasses import dataclass
from typing import Any

import integration_cases
from integration_cases import Case
from langgraph.checkpoint.conformance.test_utils import generate_checkpoint, generate_metadata
from optuna.storages import JournalStorage
from optuna.study import StudyDirection

from agi.core.dht import AlreadyExists, DHTClient, NotFound
from agi.core.dht.client.api.base import core_of
from agi.core.dht.cognitive import AgentStates, MemoryIndex, PlanCache, ServiceDirectory, Sessions, SkillRegistry
from agi.core.dht.integrations.claude_agent import DHTSessionStore
from agi.core.dht.integrations.fsspec.store import FileStore
from agi.core.dht.integrations.keyvalue import DHTKeyValue
from agi.core.dht.integrations.langgraph import DHTSaver, DHTStore
from agi.core.dht.integrations.openai_agents import DHTSession
from agi.core.dht.integrations.optuna import DHTJournalBackend


def _write_file(store: FileStore, name: str, text: str) -> None:
    store.wait(name, store.write(name, text.encode(), store.ttl_seconds, None))


def _read_file(store: FileStore, name: str) -> str | None:
    try:
        return store.wait(name, store.content(name, None, None)).decode()
    except FileNotFoundError:
        return None


CASES = {"FileStore": Case(FileStore, _write_file, _read_file, {}), **integration_cases.CASES}
"""The cases in integration_cases.py also run with released versions, so newer integrations have theirs here."""


class Subject:
    """One process's use of one thread, session or value.

    Args:
        ttl: the TTL in seconds, or None.
    """

    def __init__(self, client: DHTClient, name: str, ttl: float | None) -> None:
        self.client = client
        self.name = name
        self.ttl = ttl

    def step(self, text: str) -> None:
        """Adds a text to the history, or replaces the value."""
        raise NotImplementedError

    def read(self) -> list[str]:
        """Returns the texts of all steps that are visible, or the last one if there is no history."""
        raise NotImplementedError

    def delete(self) -> None:
        raise NotImplementedError

    def run(self, coroutine) -> Any:
        return asyncio.run_coroutine_threadsafe(coroutine, core_of(self.client).loop).result()


@dataclass(frozen=True)
class Row:
    """One integration or service.

    Attributes:
        history: whether steps add up. Otherwise each replaces the one before.
        expires: whether it takes a TTL.
        large: the size of its large steps.
        is_cache, keeps: as in `Case`.
        between: what else a reader may see after a killed step, besides the states before and after it.
    """

    kind: type[Any]
    subject: type[Subject]
    history: bool = False
    expires: bool = True
    large: int = 20_000
    is_cache: bool = False
    keeps: bool = True
    between: tuple[list[str], ...] = ()

    @property
    def deletes(self) -> bool:
        return self.subject.delete is not Subject.delete


def default_row(case: Case) -> Row:
    expires = "ttl_seconds" in inspect.signature(case.kind.__init__).parameters

    class Value(Subject):
        def __init__(self, client: DHTClient, name: str, ttl: float | None) -> None:
            super().__init__(client, name, ttl)
            self.made = case.kind(client, prefix="p:", **case.settings, **({"ttl_seconds": ttl} if expires else {}))

        def step(self, text: str) -> None:
            case.store(self.made, self.name, text)

        def read(self) -> list[str]:
            return [*filter(None, [case.find(self.made, self.name)])]

    return Row(case.kind, Value, expires=expires, is_cache=case.is_cache, keeps=case.keeps)


# --- integrations


class Thread(Subject):
    """Each step writes one of three channels, and the first also writes a field that never changes."""

    def __init__(self, client: DHTClient, name: str, ttl: float | None) -> None:
        super().__init__(client, name, ttl)
        self.saver = DHTSaver(client, ttl_seconds=ttl)
        self.thread = {"configurable": {"thread_id": name, "checkpoint_ns": ""}}
        self.last: tuple[dict, dict, dict] | None = None

    def resume(self) -> tuple[dict, dict, dict]:
        found = self.saver.get_tuple(self.thread)
        if found is None:
            return self.thread, {}, {}
        return found.config, found.checkpoint["channel_values"], found.checkpoint["channel_versions"]

    def step(self, text: str) -> None:
        config, values, versions = self.last or self.resume()
        count = values.get("count", 0)
        changed = {"count": count + 1, f"text{count % 3}": text} | ({} if count else {"allergy": "nuts"})
        new = {name: self.saver.get_next_version(versions.get(name), None) for name in changed}
        values = values | changed
        versions = versions | new
        checkpoint = generate_checkpoint(channel_values=values, channel_versions=versions)
        self.last = self.saver.put(config, checkpoint, generate_metadata(), new), values, versions
        self.saver.put_writes(self.last[0], [("seen", count)], "task")

    def read(self) -> list[str]:
        found = self.saver.get_tuple(self.thread)
        history = {each.checkpoint["id"]: each for each in self.saver.list(self.thread)}
        assert found or not history
        texts = []
        while found:  # The history may also have the checkpoint of a killed step, which nothing descends from.
            values = found.checkpoint["channel_values"]
            assert values.keys() == found.checkpoint["channel_versions"].keys()
            assert values["allergy"] == "nuts"
            texts.append(values[f"text{(values['count'] - 1) % 3}"])
            found = found.parent_config and history[found.parent_config["configurable"]["checkpoint_id"]]
        self.last = None
        return texts[::-1]

    def delete(self) -> None:
        self.saver.delete_thread(self.name)
        self.last = None


class Transcript(Subject):
    """Every fourth step starts a subagent."""

    def __init__(self, client: DHTClient, name: str, ttl: float | None) -> None:
        super().__init__(client, name, ttl)
        self.store = DHTSessionStore(client, ttl_seconds=ttl)
        self.key = {"project_key": "p", "session_id": name}
        self.count: int | None = None

    def step(self, text: str) -> None:
        count = len(self.read()) if self.count is None else self.count
        key = {**self.key, "subpath": f"subagents/{count}"} if count % 4 == 1 else self.key
        self.run(self.store.append(key, [{"type": "user", "number": count, "text": text}]))
        self.count = count + 1

    def read(self) -> list[str]:
        keys = [self.key, *({**self.key, "subpath": each} for each in self.run(self.store.list_subkeys(self.key)))]
        entries = [entry for key in keys for entry in self.run(self.store.load(key)) or ()]
        listed = [each["session_id"] for each in self.run(self.store.list_sessions("p"))]
        assert (self.name in listed) == bool(entries)
        self.count = len(entries)
        return [entry["text"] for entry in sorted(entries, key=lambda entry: entry["number"])]

    def delete(self) -> None:
        self.run(self.store.delete(self.key))
        self.count = None


class Chat(Subject):
    def __init__(self, client: DHTClient, name: str, ttl: float | None) -> None:
        super().__init__(client, name, ttl)
        self.session = DHTSession(client, name, ttl_seconds=ttl)

    def step(self, text: str) -> None:
        self.run(self.session.add_items([{"role": "user", "content": text}]))

    def read(self) -> list[str]:
        return [item["content"] for item in self.run(self.session.get_items())]

    def delete(self) -> None:
        self.run(self.session.clear_session())


class Study(Subject):
    """Each step sets an attribute of the study."""

    opened: tuple[JournalStorage, int] | None = None

    def open(self) -> tuple[JournalStorage, int]:
        if self.opened is None:
            storage = JournalStorage(DHTJournalBackend(self.client, prefix=f"{self.name}:"))
            ids = [study._study_id for study in storage.get_all_studies()]
            study = ids[0] if ids else storage.create_new_study([StudyDirection.MINIMIZE], "s")
            self.opened = (storage, study)
            self.count = len(storage.get_study_user_attrs(study))
        return self.opened

    def step(self, text: str) -> None:
        storage, study = self.open()
        storage.set_study_user_attr(study, str(self.count), text)
        self.count += 1

    def read(self) -> list[str]:
        self.opened = None
        storage, study = self.open()
        return [*storage.get_study_user_attrs(study).values()]


class Item(Subject):
    def __init__(self, client: DHTClient, name: str, ttl: float | None) -> None:
        super().__init__(client, name, ttl)
        self.store = DHTStore(client, ttl=ttl and {"default_ttl": ttl / 60, "refresh_on_read": False})

    def step(self, text: str) -> None:
        self.store.put((self.name,), "note", {"text": text})

    def read(self) -> list[str]:
        item = self.store.get((self.name,), "note")
        assert [each.value for each in self.store.search((self.name,))] == ([item.value] if item else [])
        assert self.store.list_namespaces(prefix=(self.name,)) == ([(self.name,)] if item else [])
        return [item.value["text"]] if item else []

    def delete(self) -> None:
        self.store.delete((self.name,), "note")


class KeyValue(Subject):
    def step(self, text: str) -> None:
        self.run(DHTKeyValue(self.client).put(self.name, {"text": text}, ttl=self.ttl))

    def read(self) -> list[str]:
        found = self.run(DHTKeyValue(self.client).get(self.name))
        return [found["text"]] if found else []

    def delete(self) -> None:
        self.run(DHTKeyValue(self.client).delete(self.name))


# --- services


class Conversation(Subject):
    def __init__(self, client: DHTClient, name: str, ttl: float | None) -> None:
        super().__init__(client, name, ttl)
        self.sessions = Sessions(client, ttl_seconds=ttl)

    def step(self, text: str) -> None:
        try:
            self.run(self.sessions.append(self.name, [{"text": text}]))
        except NotFound:
            self.run(self.sessions.create(self.name))
            self.step(text)

    def read(self) -> list[str]:
        try:
            return [turn.text for turn in self.run(self.sessions.turns(self.name))]
        except NotFound:
            return []

    def delete(self) -> None:
        self.run(self.sessions.end(self.name))


class Plan(Subject):
    """All plans have one id, and each is for another request. No earlier request may get the current plan."""

    def step(self, text: str) -> None:
        plans = PlanCache(self.client, ttl_seconds=self.ttl)
        plan = {"plan_id": self.name, "goal_text": text}
        try:
            self.run(plans.put(plan, request=[self.name, text]))
        except AlreadyExists:
            self.delete()
            self.step(text)

    def read(self) -> list[str]:
        plans = PlanCache(self.client)
        plan = self.run(plans.get(self.name))
        if plan is not None:
            assert self.run(plans.find([self.name, plan.goal_text])) == plan
        return [plan.goal_text] if plan else []

    def delete(self) -> None:
        self.run(PlanCache(self.client).delete(self.name))


class State(Subject):
    def step(self, text: str) -> None:
        states = AgentStates(self.client)
        self.run(states.update(self.name, lambda state: state.data.update({"text": text}), ttl_seconds=self.ttl))

    def read(self) -> list[str]:
        found = self.run(AgentStates(self.client).get(self.name))
        return [found.value.data["text"]] if found else []

    def delete(self) -> None:
        self.run(AgentStates(self.client).delete(self.name))


class Skill(Subject):
    """Each step registers a new version of the skill, and uses it."""

    def step(self, text: str) -> None:
        skills = SkillRegistry(self.client)
        self.run(skills.register({"skill_id": self.name, "description": text}))
        self.run(skills.record(self.name, success=True))

    def read(self) -> list[str]:
        skills = SkillRegistry(self.client)
        found = self.run(skills.current(self.name))
        assert found or not self.run(skills.stats(self.name)).executions
        return [found.description] if found else []

    def delete(self) -> None:
        self.run(SkillRegistry(self.client).retire(self.name))


class Memory(Subject):
    def step(self, text: str) -> None:
        ref = {"memory_type": "episode", "key": self.name, "uri": text, "session_id": self.name, "tags": [self.name]}
        self.run(MemoryIndex(self.client).put(ref, ttl_seconds=self.ttl))

    def read(self) -> list[str]:
        memories = MemoryIndex(self.client)
        found = [*filter(None, [self.run(memories.get("episode", self.name))])]
        for label in ("session_id", "tag"):
            assert self.run(memories.newest("episode", **{label: self.name})) == found
        return [ref.uri for ref in found]

    def delete(self) -> None:
        self.run(MemoryIndex(self.client).delete("episode", self.name))


class Service(Subject):
    """Each step announces the service for a moment, so nothing is kept."""

    def step(self, text: str) -> None:
        async def serve() -> None:
            directory = ServiceDirectory(self.client)
            async with directory.announce(self.name, "host", 1, instance="a", metadata={"text": text}):
                assert [each.metadata["text"] for each in await directory.lookup(self.name)] == [text]

        self.run(serve())

    def read(self) -> list[str]:
        return [each.metadata["text"] for each in self.run(ServiceDirectory(self.client).lookup(self.name))]


SCREENSHOT = 530_000
"""Journals treat a record of over 512 KiB as large."""
ROWS = {
    row.kind.__name__: row
    for row in (
        *map(default_row, CASES.values()),
        Row(DHTSaver, Thread, history=True),
        Row(DHTSessionStore, Transcript, history=True),
        Row(DHTSession, Chat, history=True, large=SCREENSHOT),
        Row(DHTJournalBackend, Study, history=True, expires=False, large=40_000),
        Row(DHTStore, Item),
        Row(DHTKeyValue, KeyValue),
        Row(Sessions, Conversation, history=True, large=100_000),
        Row(PlanCache, Plan, between=([],)),
        Row(AgentStates, State),
        Row(SkillRegistry, Skill, expires=False),
        Row(MemoryIndex, Memory),
        Row(ServiceDirectory, Service, expires=False, keeps=False),
    )
}
