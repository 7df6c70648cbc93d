"""Isolates the entries of FastMCP servers that share a store.

Most FastMCP keys contain a random id, but the keys of cached responses and of per-user or per-process state are the
same in every server. Two servers would read each other's entries, so these collections are qualified by the server.
"""

from __future__ import annotations

import inspect
import re
import sys
from typing import Any
from weakref import WeakKeyDictionary

from agi.core.dht.integrations.application_modules import is_application_module
from agi.core.dht.integrations.fingerprint import fingerprint

ANSWERS = {"tools/list", "tools/call", "resources/list", "resources/read", "prompts/list", "prompts/get"}
STATE = "fastmcp_state"
_RANDOM = re.compile(r"(?<![0-9a-f])[0-9a-f]{8}-?([0-9a-f]{4}-?){3}[0-9a-f]{12}(?![0-9a-f])")
_NO_NAME = re.compile(r"FastMCP-[0-9a-f]{4}")
"""Matches the random name that FastMCP gives an unnamed server at each start."""
_CREDENTIALS = "token", "_auth_header", "_username", "_client_id", "_scopes", "_func"
"""The attributes that identify the caller in the `Auth` classes of FastMCP and httpx. The other attributes change with
use."""

_answers: WeakKeyDictionary[Any, str] = WeakKeyDictionary()


async def places(collection: str, key: str) -> list[str]:
    """Returns the collection names under which a FastMCP entry may be stored. If servers could collide on the entry,
    the first name is specific to the server that is handling this request. A second name is where versions before 0.7.0
    stored it."""
    if collection not in ANSWERS and (collection != STATE or _RANDOM.search(key)):
        return [collection]
    server = _server()
    if server is None:
        return [collection]
    name = _name(server)
    if collection == STATE:
        return [f"{collection}@{name}", collection] if name else [collection]
    if server not in _answers:
        _answers[server] = fingerprint(name, *await _functions(server))[:16]
    return [f"{collection}@{_answers[server]}"]


def _server() -> Any:
    """Returns the FastMCP server that is handling this request, or None outside FastMCP."""
    fastmcp = sys.modules.get("fastmcp.server.dependencies")
    try:
        return fastmcp and fastmcp.get_context().fastmcp
    except RuntimeError:
        return None


async def _functions(provider: Any) -> list[Any]:
    """Returns what distinguishes a server, or one of its providers, from others of the same name: the functions behind
    its tools, resources and prompts, including mounted ones, and the addresses and credentials with which it forwards
    requests."""
    if hasattr(provider, "providers"):
        return [each for inner in provider.providers for each in await _functions(inner)]
    if hasattr(provider, "_inner"):  # A server mounted with a namespace or renamed components.
        return [*provider.transforms, *await _functions(provider._inner)]  # noqa: SLF001  # FastMCP has no accessor.
    if hasattr(provider, "client_factory"):  # A proxy. Creating a client does not connect it.
        client = provider.client_factory()
        provider = (await client if inspect.isawaitable(client) else client).transport
        if not hasattr(provider, "server"):
            return [repr(provider), getattr(provider, "env", None), getattr(provider, "cwd", None), *_caller(provider)]
    if is_application_module(type(provider).__module__):
        return [provider]
    if (server := getattr(provider, "server", None)) is not None:
        return [_name(server), *await _functions(server)]
    if not hasattr(provider, "list_resource_templates"):  # Older FastMCP versions have no providers.
        return []
    lists = provider.list_tools, provider.list_resources, provider.list_resource_templates, provider.list_prompts
    found = [getattr(each, "fn", each.name) for listed in lists for each in await listed()]
    client = getattr(provider, "_client", None)  # The HTTP client of an OpenAPI server.
    url = getattr(client, "base_url", None)
    return found if url is None else [str(url), *_caller(client), *found]


def _caller(client: Any) -> list[Any]:
    """Returns the credentials of an HTTP client or transport, because responses may be specific to those
    credentials."""
    found: list[Any] = [
        sorted(map(repr, (getattr(client, name, None) or {}).items())) for name in ("headers", "params")
    ]
    found.append(sorted(repr((each.name, each.value)) for each in getattr(getattr(client, "cookies", None), "jar", ())))
    auth = getattr(client, "auth", None)
    if is_application_module(type(auth).__module__):
        return [*found, auth]
    return [*found, *(getattr(auth, name, None) for name in _CREDENTIALS)]


def _name(server: Any) -> str:
    return "" if _NO_NAME.fullmatch(server.name) else str(server.name)
