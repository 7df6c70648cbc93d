"""What users see in an editor and in `help`: docstrings, signatures, and the ways to call `open`."""

from __future__ import annotations

import ast
import asyncio
import importlib
import inspect
import pydoc
import re
import runpy
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest
from waiting import HANG_S

import agi.core.dht
from agi.core.dht import ClientClosed, DHTClient, SyncDHTClient
from agi.core.dht.client.async_client import ClientSettings
from agi.core.dht.client.sync.bridge import SyncWrapper

SCRIPT = runpy.run_path(str(Path(__file__).parents[4] / "scripts/sync_docstrings.py"))
blocking_modules = pytest.mark.parametrize(
    "module", [*map(importlib.import_module, SCRIPT["MODULES"])], ids=SCRIPT["MODULES"]
)


@blocking_modules
def test_blocking_methods_have_current_docstrings_in_their_source(module: Any) -> None:
    assert SCRIPT["updated"](module) == inspect.getsource(module), "run `make generate`"
    texts = {f"{kind.__name__}.{each.name}": ast.get_docstring(each) for kind, each in SCRIPT["methods"](module)}
    assert texts
    assert [name for name, text in texts.items() if not text or re.search(r"Works as|\bawait\b|async with", text)] == []


@blocking_modules
def test_blocking_methods_accept_and_forward_every_argument(module: Any) -> None:
    for kind, method in SCRIPT["methods"](module):
        name = f"{kind.__name__}.{method.name}"
        original = getattr(SCRIPT["wrapped_class"](kind), method.name, None)
        if not callable(original):
            continue
        ours, theirs = (
            [(each.name, each.kind, each.default) for each in inspect.signature(function).parameters.values()]
            for function in (getattr(kind, method.name), original)
        )
        assert ours == theirs, name
        used = {node.id for line in method.body for node in ast.walk(line) if isinstance(node, ast.Name)}
        assert {each[0] for each in ours} <= used, name


@pytest.mark.parametrize("name", SCRIPT["FORWARDERS"])
def test_the_generated_forwarders_are_current(name: str) -> None:
    def classes(source: str) -> list[str]:
        return [ast.unparse(node) for node in ast.parse(source).body if isinstance(node, ast.ClassDef)]

    source = inspect.getsource(importlib.import_module(name))
    kinds = SCRIPT["FORWARDERS"][name]
    assert classes(source) == classes(SCRIPT["forwarders"](kinds)), "run `make generate`"
    wrappers_module = re.compile(r"^from (\S+) import .*\bSyncWrapper\b", re.M)
    assert wrappers_module.findall(source) == wrappers_module.findall(SCRIPT["forwarders"](kinds))
    assert not re.search(r"\bawait\b|async with", source)
    assert [kind for kind in kinds if name not in {base.__module__ for base in kind.__mro__}] == []


class Store:
    async def persist(self, key: str, /, *more: str, timeout: float | None = 2, **rest: int) -> tuple[Any, ...]:
        """Removes a key's TTL."""
        return key, more, timeout, rest

    async def pin(self, keys: Iterable[str]) -> object:
        """Returns its argument."""
        return keys

    async def reopen(self) -> DHTClient:
        """Returns an object that needs a blocking wrapper."""
        raise NotImplementedError


@pytest.mark.real_time
def test_the_blocking_version_of_a_new_call_is_generated() -> None:
    class SyncStore(SyncWrapper[Store]):
        reopen = None

    scope: dict[str, Any] = {}
    exec(SCRIPT["forwarders"]([SyncStore]), scope)
    blocking = scope["StoreForwarders"](Store(), asyncio.run)
    assert blocking.persist("a") == ("a", (), 2, {})
    assert blocking.persist("a", "b", timeout=3, other=4) == ("a", ("b",), 3, {"other": 4})
    assert blocking.persist.__doc__ == "Removes a key's TTL."
    assert blocking.pin(iter("ab")) == ["a", "b"], "an iterator is consumed in the calling thread"
    del SyncStore.reopen
    with pytest.raises(ValueError, match=r"SyncStore\.reopen must be written by hand"):
        SCRIPT["forwarders"]([SyncStore])


def test_the_settings_of_open_are_the_arguments_of_the_constructor() -> None:
    arguments = {name: kind for name, kind in DHTClient.__init__.__annotations__.items() if name != "return"}
    assert {name: kind.__forward_arg__ for name, kind in ClientSettings.__annotations__.items()} == arguments
    assert not ClientSettings.__required_keys__
    for client in (DHTClient, SyncDHTClient):
        assert inspect.signature(client.open).parameters["settings"].annotation == "Unpack[ClientSettings]"


def test_the_help_of_the_package_starts_with_open() -> None:
    assert 'open("./state")' in "\n".join(pydoc.getdoc(agi.core.dht).splitlines()[:5])


def test_open_can_be_entered_awaited_or_run_as_a_task(nodes: Any) -> None:
    place = ",".join(nodes.cluster.addresses)

    async def use(client: DHTClient) -> None:
        async with client:
            assert await client.get("absent") is None

    async def main() -> None:
        with pytest.raises(KeyError):
            async with DHTClient.open(place, timeout=7) as client:
                assert await client.get("absent") is None
                raise KeyError
        with pytest.raises(ClientClosed):
            await client.get("absent")
        await use(await DHTClient.open(place))
        await use(await asyncio.create_task(DHTClient.open(place)))
        await use(await asyncio.wait_for(DHTClient.open(place), HANG_S))
        await use(*await asyncio.gather(DHTClient.open(place)))
        cancelled = asyncio.create_task(DHTClient.open(place))
        await asyncio.sleep(0)
        assert cancelled.get_stack()
        assert cancelled.cancel()
        with pytest.raises(asyncio.CancelledError):
            await cancelled

    asyncio.run(main())
    with asyncio.Runner() as runner:  # What `asyncio.run` does, but the loop stays open for the client.
        runner.run(use(runner.run(DHTClient.open(place))))
    assert inspect.iscoroutinefunction(DHTClient.open)
