"""Isolates the entries of FastMCP servers that share a store.

Most FastMCP keys contain a random id, but the keys of cached responses and of per-user or per-process state are the
same in every server. Two servers would read each other's entries, so these collections are qualified by the server.
"""

from __future__ import annotations

import re
import sys
from typing import Any
from weakref import WeakKeyDictionary

from agi.core.dht.integrations.fingerprint import fingerprint

ANSWERS = {"tools/list", "tools/call", "resources/list", "resources/read", "prompts/list", "prompts/get"}
STATE = "fastmcp_state"
_RANDOM = re.compile(r"(?<![0-9a-f])[0-9a-f]{8}-?([0-9a-f]{4}-?){3}[0-9a-f]{12}(?![0-9a-f])")
_NO_NAME = re.compile(r"FastMCP-[0-9a-f]{4}")
"""Matches the random name that FastMCP gives an unnamed server at each start."""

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
    name = "" if _NO_NAME.fullmatch(server.name) else server.name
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


async def _functions(server: Any) -> list[Any]:
    """Returns the functions behind a server's tools, resources and prompts. They distinguish servers that have the same
    name but different code."""
    provider = getattr(server, "local_provider", None)
    if provider is None:  # Older FastMCP versions have no local provider.
        return []
    lists = provider.list_tools, provider.list_resources, provider.list_resource_templates, provider.list_prompts
    return [getattr(each, "fn", each.name) for listed in lists for each in await listed()]
