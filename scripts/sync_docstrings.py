"""Generates the routine parts of the blocking classes from their asyncio versions: `make generate`.

Editors, type checkers and the site read the source, so the blocking methods cannot be made at run time. This script
writes a forwarder for each public coroutine method that a class in FORWARDERS does not define itself, and copies the
docstrings to the methods that are written by hand. A test fails if either is stale.
"""

import ast
import builtins
import importlib
import inspect
import re
import subprocess
import sys
import textwrap
from collections import abc
from pathlib import Path
from typing import Any, Self, get_args, get_origin

from agi.core.dht import client, cognitive
from agi.core.dht.cli.api_reference import is_internal

FORWARDERS = {
    "agi.core.dht.client.sync.forwarders": [
        client.SyncDHTClient,
        client.SyncCollection,
        client.SyncJobHandle,
        client.SyncQueue,
        client.SyncTransaction,
        client.SyncValueReader,
    ],
    "agi.core.dht.cognitive.forwarders": [
        cognitive.SyncAgentStates,
        cognitive.SyncMemoryIndex,
        cognitive.SyncPlanCache,
        cognitive.SyncSessions,
        cognitive.SyncSkillRegistry,
    ],
}
"""The generated modules, and the blocking classes that inherit from each."""
_CLIENT_MODULES = "client data_calls jobs large_values locks queues rate_limits search streams transactions watches"
MODULES = [*(f"agi.core.dht.client.sync.{name}" for name in _CLIENT_MODULES.split()), "agi.core.dht.cognitive.sync"]
"""The modules with blocking methods that are written by hand."""
OWN_TEXT = {
    "SyncDHTClient.map",
    "SyncCollection.prefix",
    "SyncCollection.definition",
    "SyncPlanCache.get_or_make",
    "SyncServiceDirectory.follow",
    "SyncServiceDirectory.announce",
}
"""Members whose docstrings are written by hand, because they have no asyncio counterpart or behave differently."""
_REPLACE = {
    "an `async with` statement": "a `with` statement",
    "`async with`": "`with`",
    "await it and call": "call",
    "`DHTClient.": "`SyncDHTClient.",
    "the client's event loop and must not block": "the client's thread, and must neither block nor call the client",
    "the block's task is cancelled before any other client can acquire the lock, and the block raises LockLost": (
        "the block is not interrupted: `held` becomes False, and `check()` or the end of the block raises LockLost"
    ),
    "If the call is cancelled": "If the call is interrupted",
    "From the first `await` on it may raise": "From its first use on, the watch may raise",
}
_NOTES = {
    "SyncDHTClient.close": "This also stops the client's background thread.",
    "SyncDHTClient.transact": "`change` is a plain function, and runs in the calling thread.",
    "SyncDHTClient.update": "`change` runs in the client's thread, and must neither block nor call the client.",
    "SyncQueue.work": (
        "`function` is a plain function, and runs in up to `concurrency` threads. A thread cannot be stopped, so the "
        "function runs to its end even if its job is cancelled or handed back."
    ),
}
_NEEDS_ADAPTING = [abc.AsyncIterable, abc.AsyncIterator, abc.Awaitable, abc.Coroutine, Self] + [
    getattr(package, name)
    for package in (client, cognitive)
    for name in package.__all__
    if f"Sync{name}" in package.__all__
]
"""Types that a blocking method cannot simply pass on."""
_INDENT, _WIDTH = " " * 8, 120


def wrapped_class(kind: Any) -> Any:
    """Returns the asyncio class that a blocking class wraps, or None."""
    for base in vars(kind).get("__orig_bases__", ()):
        if get_args(base) and isinstance(inner := get_origin(get_args(base)[0]) or get_args(base)[0], type):
            return inner
    return next(filter(None, map(wrapped_class, kind.__bases__)), None)


def methods(module: Any) -> abc.Iterator[tuple[Any, ast.FunctionDef]]:
    """Yields each public method or property of a module's blocking classes, with its class."""
    for node in ast.parse(inspect.getsource(module)).body:
        if isinstance(node, ast.ClassDef) and node.name.startswith("Sync"):
            for member in node.body:
                if not isinstance(member, ast.FunctionDef) or member.name.startswith("_"):
                    continue
                if not {"overload", f"{member.name}.setter"} & set(map(ast.unparse, member.decorator_list)):
                    yield getattr(module, node.name), member


def _docstring(name: str, original: str) -> list[str]:
    """Returns the source lines of a blocking method's docstring."""
    text = re.sub(r"(?<=\S)\n(?!\n|- | {4}\w[\w, ]*: ) *", " ", original)
    for old, new in _REPLACE.items():
        text = text.replace(old, new)
    if name in _NOTES:
        text += f"\n\n{_NOTES[name]}"
    lines = []
    for line in f'"""{text}'.split("\n"):
        hang = " " * (8 if line.startswith(" ") else 2 if line.startswith("- ") else 0)
        wrapped = textwrap.wrap(
            line, _WIDTH, initial_indent=_INDENT, subsequent_indent=_INDENT + hang, break_on_hyphens=False
        )
        lines += wrapped or [""]
    if len(lines) == 1 and len(lines[0]) <= _WIDTH - 3:
        return [f'{lines[0]}"""']
    if len(lines) == 1:  # The formatter would join a lone closing line to this one.
        head, _, last = lines[0].rpartition(" ")
        return [head, f'{_INDENT}{last}"""']
    return [*lines, f'{_INDENT}"""']


def updated(module: Any) -> str:
    """Returns a module's source with up-to-date docstrings."""
    lines = inspect.getsource(module).split("\n")
    for kind, method in reversed(list(methods(module))):
        name, first = f"{kind.__name__}.{method.name}", method.body[0]
        if name not in OWN_TEXT:
            original = inspect.getdoc(getattr(wrapped_class(kind), method.name))
            if not original or ast.get_docstring(method) is None:
                raise ValueError(f"{name} and its asyncio counterpart must both have a docstring")
            lines[first.lineno - 1 : first.end_lineno] = _docstring(name, original)
    return "\n".join(lines)


def _import_of(name: str, module: Any) -> tuple[str, bool]:
    """Returns the statement that imports a name as `module` sees it, and whether only type checkers should run it."""
    for node in ast.walk(ast.parse(inspect.getsource(module))):
        for alias in node.names if isinstance(node, ast.Import | ast.ImportFrom) else ():
            if (alias.asname or alias.name) == name:
                source = f"from {node.module} " if isinstance(node, ast.ImportFrom) else ""
                return f"{source}import {ast.unparse(alias)}", name not in vars(module)
    return f"from {module.__name__} import {name}", False


def _forwarder(owner: str, method: Any) -> tuple[str, set[str]]:
    """Returns the source of a blocking method that forwards its call, and the names that its signature uses."""
    (node,) = ast.parse(textwrap.dedent(inspect.getsource(method))).body
    assert isinstance(node, ast.AsyncFunctionDef)
    name = f"{owner}.{node.name}"
    if node.returns is None or not method.__doc__:
        raise ValueError(f"the asyncio version of {name} must have a return type and a docstring")
    (node.args.posonlyargs or node.args.args)[0].annotation = None
    used = {part.id for root in (node.args, node.returns) for part in ast.walk(root) if isinstance(part, ast.Name)}
    if adapted := [each for each in used if method.__globals__.get(each) in _NEEDS_ADAPTING]:
        raise ValueError(f"{name} must be written by hand, because its signature has {', '.join(sorted(adapted))}")
    passed = []
    for each in list(inspect.signature(method).parameters.values())[1:]:
        # The caller's iterator may not be thread-safe, so it is consumed in the calling thread.
        value = f"keys_of({each.name})" if each.annotation == "Iterable[str]" else each.name
        before = {each.KEYWORD_ONLY: f"{each.name}=", each.VAR_POSITIONAL: "*", each.VAR_KEYWORD: "**"}
        passed.append(before.get(each.kind, "") + value)
    returns = ast.unparse(node.returns)
    lines = [
        f"    def {node.name}({ast.unparse(node.args)}) -> {returns}:",
        *_docstring(name, inspect.getdoc(method) or ""),
        f"{_INDENT}{'' if returns == 'None' else 'return '}self._call(self._inner.{node.name}({', '.join(passed)}))",
    ]
    return "\n".join(lines), used - set(dir(builtins))


def _forwarded(kind: Any) -> list[Any]:
    """Returns the public coroutine methods that a blocking class does not define by hand, in source order."""
    inner = wrapped_class(kind)
    by_hand = {name for base in kind.__mro__ if base.__module__ not in FORWARDERS for name in vars(base)}
    members = {name: getattr(inner, name) for base in inner.__mro__ for name in vars(base) if not name.startswith("_")}
    return [
        member
        for name, member in members.items()
        if inspect.iscoroutinefunction(member)
        and name not in by_hand
        and not is_internal(inner, name)
    ]


def forwarders(kinds: list[Any]) -> str:
    """Returns the unformatted source of a module with a base class of forwarders for each of these blocking classes."""
    parts, imports = [], set()
    for kind in kinds:
        inner = wrapped_class(kind)
        variables = [each.__name__ for each in getattr(inner, "__parameters__", ())]
        imports |= {_import_of(name, inspect.getmodule(inner)) for name in (inner.__name__, *variables)}
        wrapped = inner.__name__ + (f"[{', '.join(variables)}]" if variables else "")
        parts.append(
            f"class {inner.__name__}Forwarders(SyncWrapper[{wrapped}]):\n"
            f'    """The methods of `{kind.__name__}` that only forward their call."""'
        )
        for method in _forwarded(kind):
            source, names = _forwarder(kind.__name__, method)
            parts.append(source)
            imports |= {_import_of(name, inspect.getmodule(method)) for name in names}
    if kinds[0].__module__.startswith(client.__name__):
        helpers = [
            "from agi.core.dht.client.arguments import keys_of",
            "from agi.core.dht.client.sync.bridge import SyncWrapper",
        ]
    else:  # An adapter may not import the client's internals.
        helpers = ["from agi.core.dht.client.extension import SyncWrapper, keys_of"]
    head = [
        '"""Blocking methods that only forward their call. Generated by scripts/sync_docstrings.py: do not edit."""',
        "from __future__ import annotations",
        "from typing import TYPE_CHECKING",
        *helpers,
        *sorted(line for line, for_checkers in imports if not for_checkers),
    ]
    if lazy := sorted(line for line, for_checkers in imports if for_checkers and (line, False) not in imports):
        head += ["if TYPE_CHECKING:", *(f"    {line}" for line in lazy)]
    return "\n\n".join(["\n".join(head), *parts]) + "\n"


def main() -> None:
    root = Path(__file__).parents[1]
    sources = {name: updated(importlib.import_module(name)) for name in MODULES}
    sources |= {name: forwarders(kinds) for name, kinds in FORWARDERS.items()}
    paths = [root / "src" / f"{name.replace('.', '/')}.py" for name in sources]
    for path, source in zip(paths, sources.values(), strict=True):
        path.write_text(source, encoding="utf-8")
    for command in (["check", "--fix", "--select", "I,F401"], ["format"]):
        subprocess.run([sys.executable, "-m", "ruff", *command, "-q", *paths], check=True)


if __name__ == "__main__":
    main()
