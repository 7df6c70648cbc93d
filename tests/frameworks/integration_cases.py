"""A test case for every integration, with synchronous functions that store a value and read it back."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import optuna
from langchain_core.embeddings import DeterministicFakeEmbedding
from langchain_core.outputs import Generation
from langgraph.checkpoint.conformance.test_utils import generate_checkpoint, generate_metadata
from optuna.storages import JournalStorage

from agi.core.dht.integrations.claude_agent import DHTSessionStore
from agi.core.dht.integrations.joblib import DHTStoreBackend, Results
from agi.core.dht.integrations.keyvalue import DHTKeyValue
from agi.core.dht.integrations.langchain import DHTByteStore, DHTCache, DHTRateLimiter, DHTVectorStore
from agi.core.dht.integrations.langgraph import DHTNodeCache, DHTSaver, DHTStore
from agi.core.dht.integrations.openai_agents import DHTSession
from agi.core.dht.integrations.optuna import DHTJournalBackend
from agi.core.dht.integrations.parsl import DHTMemoizer
from agi.core.dht.integrations.pydantic_ai import DHTConcurrencyLimiter
from agi.core.dht.integrations.torchrun import AgentStore, DHTRendezvousBackend


@dataclass(frozen=True)
class Case:
    """The test case of one integration.

    Attributes:
        store: stores a string, possibly a large one, under a name.
        find: returns the string, or None.
        settings: the arguments that `connect` needs besides a prefix.
        is_cache: whether it suppresses errors instead of failing the application.
        keeps: whether it stores the application's data.
    """

    kind: type[Any]
    store: Callable[[Any, str, str], object]
    find: Callable[[Any, str], str | None]
    settings: dict[str, Any]
    is_cache: bool = False
    keeps: bool = True


def _put_checkpoint(saver: DHTSaver, name: str, text: str) -> None:
    versions = {"text": saver.get_next_version(None, None)}
    checkpoint = generate_checkpoint(channel_values={"text": text}, channel_versions=versions)
    config = {"configurable": {"thread_id": name, "checkpoint_ns": ""}}
    saver.put_writes(saver.put(config, checkpoint, generate_metadata(), versions), [("text", text)], "task")


def _checkpoint(saver: DHTSaver, name: str) -> str | None:
    found = saver.get_tuple({"configurable": {"thread_id": name}})
    return None if found is None else found.checkpoint["channel_values"]["text"]


def _item(store: DHTStore, name: str) -> str | None:
    item = store.get(("notes",), name)
    return item and item.value["text"]


def _answer(cache: DHTCache, name: str) -> str | None:
    found = cache.lookup(name, "model")
    return found and found[0].text


def _session(name: str) -> dict[str, str]:
    return {"project_key": "p", "session_id": name}


def _transcript(store: DHTSessionStore, name: str) -> str | None:
    found = asyncio.run(store.load(_session(name)))
    return found and found[-1]["text"]


def _say(session: DHTSession, name: str, text: str) -> None:
    asyncio.run(session.add_items([{"role": name, "content": text}]))


def _said(session: DHTSession, name: str) -> str | None:
    found = [item["content"] for item in asyncio.run(session.get_items()) if item["role"] == name]
    return found[-1] if found else None


def _value(store: DHTKeyValue, name: str) -> str | None:
    found = asyncio.run(store.get(name))
    return found and found["text"]


def _bytes(store: DHTByteStore, name: str) -> str | None:
    [found] = store.mget([name])
    return None if found is None else found.decode()


def _study(backend: DHTJournalBackend) -> optuna.Study:
    return optuna.create_study(study_name="s", storage=JournalStorage(backend), load_if_exists=True)


def _backend(results: Results) -> DHTStoreBackend:
    backend = DHTStoreBackend()
    vars(backend).update(_results=results, location="memory", compress=False, _codes={})
    return backend


def _result(results: Results, name: str) -> str | None:
    backend = _backend(results)
    return backend.load_item([name]) if backend.contains_item([name]) else None


def double(text: str) -> str:
    return 2 * text


double.__module__ = "drop_ins"  # Parsl hashes the module's name, and the released data was written under this one.


def _task(name: str) -> dict[str, Any]:
    told = {"func": double, "func_name": "double", "args": (name,), "kwargs": {}}
    return {**told, "memoize": True, "ignore_for_cache": [], "hashsum": None}


def _memoize(memoizer: DHTMemoizer, name: str, text: str) -> None:
    task = _task(name)
    memoizer.check_memo(task)
    memoizer.update_memo_result(task, text)


def _memoized(memoizer: DHTMemoizer, name: str) -> str | None:
    found = memoizer.check_memo(_task(name))
    return found and found.result()


def _agents(backend: DHTRendezvousBackend) -> AgentStore:
    store = AgentStore(backend, f"{backend._key}:")
    store.set_timeout(timedelta(seconds=60))
    return store


def _heard(backend: DHTRendezvousBackend, name: str) -> str | None:
    store = _agents(backend)
    return store.get(name).decode() if store.check([name]) else None


async def _call(limiter: DHTConcurrencyLimiter, name: str, text: str) -> None:
    await limiter.acquire(name)
    limiter.release()


NODE = ("space", "node")
CASES = {
    each.kind.__name__: each
    for each in (
        Case(DHTSaver, _put_checkpoint, _checkpoint, {}),
        Case(DHTStore, lambda store, name, text: store.put(("notes",), name, {"text": text}), _item, {}),
        Case(
            DHTNodeCache,
            lambda cache, name, text: cache.set({(NODE, name): (text, None)}),
            lambda cache, name: cache.get([(NODE, name)]).get((NODE, name)),
            {},
            is_cache=True,
        ),
        Case(
            DHTCache,
            lambda cache, name, text: cache.update(name, "model", [Generation(text=text)]),
            _answer,
            {},
            is_cache=True,
        ),
        Case(
            DHTVectorStore,
            lambda store, name, text: store.add_texts([text], ids=[name]),
            lambda store, name: next((found.page_content for found in store.get_by_ids([name])), None),
            {"embedding": DeterministicFakeEmbedding(size=4)},
        ),
        Case(DHTByteStore, lambda store, name, text: store.mset([(name, text.encode())]), _bytes, {}),
        Case(
            DHTSessionStore,
            lambda store, name, text: asyncio.run(store.append(_session(name), [{"type": "user", "text": text}])),
            _transcript,
            {},
        ),
        Case(DHTSession, _say, _said, {"session_id": "ada"}),
        Case(DHTKeyValue, lambda store, name, text: asyncio.run(store.put(name, {"text": text})), _value, {}),
        Case(
            DHTJournalBackend,
            lambda backend, name, text: _study(backend).set_user_attr(name, text),
            lambda backend, name: _study(backend).user_attrs.get(name),
            {},
        ),
        Case(
            Results, lambda results, name, text: _backend(results).dump_item([name], text), _result, {}, is_cache=True
        ),
        Case(DHTMemoizer, _memoize, _memoized, {}, is_cache=True),
        Case(
            DHTRendezvousBackend,
            lambda backend, name, text: _agents(backend).set(name, text),
            _heard,
            {"run_id": "job"},
        ),
        Case(
            DHTRateLimiter,
            lambda limiter, name, text: limiter.acquire(),
            lambda limiter, name: None,
            {"name": "model", "per_second": 1000, "burst": 1000},
            keeps=False,
        ),
        Case(
            DHTConcurrencyLimiter,
            lambda limiter, name, text: asyncio.run(_call(limiter, name, text)),
            lambda limiter, name: None,
            {"max_running": 2},
            keeps=False,
        ),
    )
}
