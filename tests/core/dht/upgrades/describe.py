"""Describes the public interface of a version: the names and signatures in its Python modules, and its commands,
settings, gRPC messages, errors and log events. From running nodes it adds metrics, HTTP pages and response fields.

`VERSION/offered.yaml` is its output for the last release. PACKAGE is the `src` directory of that version's commit:

    PYTHONPATH=PACKAGE python tests/core/dht/upgrades/describe.py > tests/core/dht/upgrades/VERSION/offered.yaml

With the argument `drop-ins`, it describes only the integrations, for `VERSION/drop_ins.yaml`.

A signature is written as in Python: `async (key, value, *, ttl_seconds=None)`. A command's options are its keywords.
"""

from __future__ import annotations

import ast
import asyncio
import builtins
import dataclasses
import enum
import functools
import importlib
import inspect
import json
import pkgutil
import re
import sys
import tempfile
import textwrap
import typing
import urllib.error
import urllib.request
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import click
import yaml
from prometheus_client.parser import text_string_to_metric_families

import agi.core.dht
from agi.core.dht import proto
from agi.core.dht.cli import app
from agi.core.dht.cli.api_reference import is_internal
from agi.core.dht.config import ENVIRONMENT, KNOBS, Config
from agi.core.dht.errors import DHTError
from agi.core.dht.local import LocalCluster

PACKAGE = "agi.core.dht"
MODULES = (
    *("", ".errors", ".ring", ".client", ".config", ".local", ".server", ".testing", ".cognitive"),
    *(".gossip", ".migration", ".storage", ".redis"),
)
DROP_INS = tuple(
    f".integrations.{name}"
    for name in (
        *("claude_agent", "fsspec", "joblib", "keyvalue", "langchain", "langgraph"),
        *("openai_agents", "optuna", "parsl", "pydantic_ai", "torchrun"),
    )
)
"""These need their frameworks."""
OPERATORS = {
    *("__aenter__", "__aexit__", "__enter__", "__exit__", "__aiter__", "__anext__", "__iter__", "__next__"),
    *("__getitem__", "__setitem__", "__delitem__", "__contains__", "__len__", "__call__", "__bool__", "__int__"),
}
MADE_FOR_PROGRAMS = re.compile("(Sync)?(Lock|Queue|Job|Transaction|Collection)|MappingView|.*Config")
"""Objects of these classes come from methods of a client, or from `load_config`."""
RETURNED = {"Queue": ("status", "dead"), "Collection": ("definition",)}
"""Members of exported classes whose results are instances of classes that are not exported."""
PAGES = ("/healthz", "/readyz", "/metrics", "/console")
ASKED = (
    "wait-healthy --json",
    "put greeting hello --json",
    "get greeting --json",
    "incr visits --json",
    "cas greeting hello hi --json",
    "scan greeting --json",
    "lock nightly --json -- true",
    "lock status nightly --json",
    "locate greeting --json",
    "status --json",
    "topology --json",
    "ring --json",
    "repair --json",
    "plan --json",
    "top --once --json",
    "trace get greeting --json",
    "queue jobs --add - --json",
    "queue jobs --json",
    "queue --json",
    "queue jobs --retry-dead --json",
    "queue jobs --repair --json",
    "search notes: --dims 3 --json",
    "search --json",
    "delete greeting --json",
    "get missing --json",
)
"""The fields of these commands' answers are described. The commands run in this order."""


class _Shown:
    """A default, as a description shows it."""

    def __init__(self, value: object) -> None:
        if isinstance(value, enum.Enum):
            self.text = str(f"{type(value).__name__}.{value.name}")
        elif value is None or isinstance(value, bool | int | float | str | bytes):
            self.text = repr(value)
        elif isinstance(value, tuple):
            self.text = repr(tuple(_Shown(each) for each in value))
        else:
            self.text = "..."

    def __repr__(self) -> str:
        return self.text


def call_of(function: Callable[..., object], *, method: bool = False) -> str:
    """Returns how a function is called: names, kinds and defaults of its parameters, without types."""
    signature = inspect.signature(function)
    parameters = [
        each.replace(
            annotation=each.empty, default=each.default if each.default is each.empty else _Shown(each.default)
        )
        for each in signature.parameters.values()
    ]
    awaited = "async " if inspect.iscoroutinefunction(function) else ""
    return awaited + str(inspect.Signature(parameters[1:] if method else parameters))


def _set_by_init(kind: type) -> set[str]:
    """Returns the names that `__init__` sets on `self`."""
    if not inspect.isfunction(kind.__dict__.get("__init__")) or dataclasses.is_dataclass(kind):
        return set()
    tree = ast.parse(textwrap.dedent(inspect.getsource(kind.__init__)))
    return {
        node.attr
        for node in ast.walk(tree)
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and ast.unparse(node.value) == "self"
    }


def _of_class(kind: type) -> dict[str, Any]:
    """Describes a class, without the parts that it inherits."""
    above = [each for each in kind.__mro__[1:-1] if issubclass(each, DHTError) or each.__name__ in dir(builtins)]
    own = [each for each in kind.__mro__ if each.__module__.startswith((PACKAGE, "lab.")) and each not in above]
    described: dict[str, Any] = {"is a": [each.__name__ for each in above]} if above else {}
    if issubclass(kind, enum.Enum):
        described |= {each.name: f"= {each.value!r}" for each in kind}
    elif not (getattr(kind, "_is_protocol", False) or MADE_FOR_PROGRAMS.fullmatch(kind.__name__)):
        builtin = kind.__init__ in (Exception.__init__, dict.__init__)
        described["made by"] = "(*args)" if builtin else call_of(kind)
    names = {name for each in own for name in (*vars(each), *getattr(each, "__annotations__", {}), *_set_by_init(each))}
    for name in sorted(names):
        if (is_internal(kind, name) and name not in OPERATORS) or name in described:
            continue
        member = inspect.getattr_static(kind, name, None)
        if inspect.isfunction(member):
            described[name] = call_of(member, method=True)
        elif isinstance(member, classmethod | staticmethod):
            described[name] = call_of(getattr(kind, name))
        else:
            described[name] = "value"
    return described


def python_names(modules: Sequence[str] = MODULES) -> dict[str, Any]:
    """Describes each public module by its exports. A name that several export is described at the first one."""
    found: dict[str, Any] = {}
    first: dict[int, str] = {}
    for name in (PACKAGE + suffix for suffix in modules):
        module = importlib.import_module(name)
        defined = [
            name
            for name, value in vars(module).items()
            if not name.startswith("_") and getattr(value, "__module__", "") == module.__name__
        ]
        names = getattr(module, "__all__", defined)
        described = found[module.__name__] = {}
        for name in sorted(set(names)):
            value = getattr(module, name)
            where = f"{module.__name__}.{name}"
            if isinstance(value, type) and first.setdefault(id(value), where) != where:
                described[name] = f"as {first[id(value)]}"
            elif hasattr(value, "DESCRIPTOR"):  # `grpc` describes its fields.
                described[name] = value.DESCRIPTOR.full_name
            elif isinstance(value, type):
                described[name] = _of_class(value)
            else:
                described[name] = call_of(value) if inspect.isfunction(value) else "value"
    return found


def results() -> dict[str, Any]:
    """Lists the fields of the classes in `RETURNED`, recursively. The classes are found by type annotation, because
    programs use their attributes without importing them."""
    found: dict[str, Any] = {}

    def visit(hint: Any) -> None:
        for argument in typing.get_args(hint):
            visit(argument)
        if isinstance(hint, type) and hint.__module__.startswith(PACKAGE) and hint.__name__ not in found:
            fields = typing.get_type_hints(hint)
            found[hint.__name__] = list(fields)
            for field in fields.values():
                visit(field)

    for owner, names in RETURNED.items():
        kind = getattr(agi.core.dht, owner)
        for name in names:
            member = getattr(kind, name, kind.__init__)
            hints = typing.get_type_hints(getattr(member, "fget", member))
            visit(hints.get(name, hints["return"]))
    return found


def _parameters(command: click.Command) -> str:
    """Returns the arguments of a command, then its options, as one call."""
    shown = []
    for each in command.params:
        if isinstance(each, click.Argument):
            optional = "" if each.required else "=None"
            shown.append(f"*{each.name}" if each.nargs == -1 else f"{each.name}{optional}")
    if not any(name.startswith("*") for name in shown):
        shown.append("*")
    for each in command.params:
        if isinstance(each, click.Option):
            told = isinstance(each.default, bool | int | float | str)
            default = () if each.multiple else each.default if told else False if each.is_flag else None
            for spelling in [name for name in each.opts if name.startswith("--")] or each.opts:
                name = spelling.removeprefix("--").replace("-", "_")
                shown.append(name if each.required else f"{name}={default!r}")
    return f"({', '.join(shown)})".replace(", *)", ")").replace("(*)", "()")


def commands() -> dict[str, str]:
    """Returns the words of each command, with its arguments and options."""
    found = {}
    for name, stub in app.commands.items():
        command = stub.load() if hasattr(stub, "load") else stub
        found[f"agi-dht {name}"] = _parameters(command)
        found |= {
            f"agi-dht {name} {each.name}": _parameters(each) for each in getattr(command, "commands", {}).values()
        }
    found["agi-dht"] = _parameters(app)
    found["python -m agi.core.dht.server"] = found["agi-dht serve"]
    return found


def settings() -> dict[str, dict[str, Any]]:
    """Returns each setting with its default and its values: the ends of its range, or its words."""
    found = {}
    for key, row in KNOBS.items():
        value = Config().value(key)
        ends = re.findall(r"(?<![\w.])-?[0-9.]+", row.kind.accepts) if " to " in row.kind.accepts else []
        taken = [text for text in (*ends, *re.findall("`(.*?)`", row.kind.accepts)) if takes(key, text)]
        default = value.name if isinstance(value, enum.Enum) else list(value) if isinstance(value, tuple) else value
        found[key] = {"default": default, "takes": taken}
    return found


def takes(key: str, text: str) -> bool:
    """Whether a setting accepts this value."""
    try:
        KNOBS[key].kind.parse(text)
    except ValueError:
        return False
    return True


@functools.cache
def _nodes() -> list[ast.AST]:
    """Returns the syntax trees of the sources of nodes, clients and commands."""
    paths = [path for path in Path(agi.core.dht.__path__[0]).rglob("*.py") if "testing" not in path.parts]
    return [node for path in paths for node in ast.walk(ast.parse(path.read_text(encoding="utf-8")))]


def texts() -> set[object]:
    """Returns all constants in the sources."""
    return {node.value for node in _nodes() if isinstance(node, ast.Constant)}


def environment() -> list[str]:
    """Returns the environment variables that nodes and commands read or set."""
    return sorted({*ENVIRONMENT, *(text for text in texts() if re.fullmatch("_?AGI_DHT_[A-Z_]+", str(text)))})


def log_events() -> list[str]:
    """Returns the names of the events that nodes log."""
    levels = {"debug", "info", "warning", "error", "exception", "critical"}
    return sorted(
        {
            node.args[0].value
            for node in _nodes()
            if isinstance(node, ast.Call) and node.args and isinstance(node.args[0], ast.Constant)
            if "log" in ast.unparse(node.func)
            and {each.attr for each in ast.walk(node.func) if hasattr(each, "attr")} & levels
            if re.fullmatch("[a-z]+(_[a-z]+)*", str(node.args[0].value))
        }
    )


def grpc() -> dict[str, Any]:
    """Returns the services with their methods, and the messages with the number and type of each field."""
    names = [module.name for module in pkgutil.iter_modules(proto.__path__, f"{proto.__name__}.")]
    files = [importlib.import_module(name).DESCRIPTOR for name in names if name.endswith("_pb2")]
    services = {
        service.full_name: {
            method.name: f"{'stream ' * method.client_streaming}{method.input_type.name} -> "
            f"{'stream ' * method.server_streaming}{method.output_type.name}"
            for method in service.methods
        }
        for file in files
        for service in file.services_by_name.values()
    }
    messages = {
        message.full_name: _fields(message) for file in files for message in file.message_types_by_name.values()
    }
    enums = {
        kind.full_name: {value.name: value.number for value in kind.values}
        for file in files
        for kind in file.enum_types_by_name.values()
    }
    return {"services": services, "messages": messages, "enums": enums}


def _fields(message: Any) -> dict[str, Any]:
    types = {
        number: name.removeprefix("TYPE_").lower() for name, number in vars(message.fields[0].__class__).items()
        if name.startswith("TYPE_")
    } if message.fields else {}  # fmt: skip
    found: dict[str, Any] = {}
    for each in message.fields:
        of = each.message_type or each.enum_type
        several = "repeated " * (
            each.is_repeated if hasattr(each, "is_repeated") else each.label == each.LABEL_REPEATED
        )
        optional = "optional " * (each.has_presence and of is None and each.containing_oneof is not None)
        found[each.name] = f"{each.number}: {several}{optional}{of.full_name if of else types[each.type]}"
    found |= {nested.name: _fields(nested) for nested in message.nested_types}
    return found


def errors() -> dict[str, dict[str, Any]]:
    """Returns the codes of errors on the wires, and the exit codes of the command line."""
    found: dict[str, dict[str, Any]] = {}
    left = [DHTError]
    while left:
        kind = left.pop()
        left += kind.__subclasses__()
        if kind.__module__ == "agi.core.dht.errors":
            found[kind.__name__] = {"code": kind.code, "exit code": kind.exit_code, "retryable": kind.retryable}
    return found


def _shape(value: Any) -> Any:
    """Returns the fields of a JSON value with their types. The first item of a list stands for all."""
    if isinstance(value, dict):
        return {re.sub(r"^n[0-2]$", "NODE", name): _shape(each) for name, each in value.items()}
    if isinstance(value, list):
        return [_shape(value[0])] if value else []
    return {str: "text", bool: "boolean", int: "number", float: "number", type(None): "null"}[type(value)]


async def running() -> dict[str, Any]:
    """Describes running nodes: their metrics, their pages, and the answers of commands."""
    with tempfile.TemporaryDirectory() as folder:
        async with LocalCluster(3, Path(folder)) as cluster:
            answers = {command: await _answer(cluster.addresses[0], command) for command in ASKED}
            http = f"http://{cluster.node(0).announced['http_address']}"
            async with asyncio.timeout(60):  # A queue has metrics only after the node's next poll.
                while "dht_queue_waiting{" not in (await asyncio.to_thread(_page, f"{http}/metrics"))[1]:  # noqa: ASYNC110
                    await asyncio.sleep(0.5)
            pages = {page: await asyncio.to_thread(_page, http + page) for page in PAGES}
            announced = _shape(cluster.node(0).announced)
    metrics = {}
    for family in text_string_to_metric_families(pages["/metrics"][1]):
        labels = {label for sample in family.samples for label in sample.labels} - {"le"}
        metrics[family.name] = {"type": family.type, "labels": sorted(labels)}
    shown = {page: {"status": status, "fields": _json_shape(text)} for page, (status, text) in pages.items()}
    return {"metrics": metrics, "http": shown, "announcement": announced, "answers": answers}


def _json_shape(text: str) -> Any:
    try:
        return _shape(json.loads(text))
    except ValueError:
        return "text"


def _page(url: str) -> tuple[int, str]:
    try:
        with urllib.request.urlopen(url, timeout=10) as answer:
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, ""


async def _answer(address: str, command: str) -> dict[str, Any]:
    words = command.split()
    at = words.index("--json")
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "agi.core.dht.cli", *words[:at], "--connect", address, *words[at:]),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    async with asyncio.timeout(60):
        out, err = await process.communicate(b"a job\n")
    lines = (out or err).decode().splitlines()
    return {"exit code": process.returncode, "fields": _json_shape(lines[0] if lines else "")}


STILL = {
    "python": python_names,
    "results": results,
    "commands": commands,
    "settings": settings,
    "environment": environment,
    "grpc": grpc,
    "errors": errors,
    "log events": log_events,
}
"""These parts can be described without running nodes."""


class _Dumper(yaml.SafeDumper):
    """Writes short collections on one line."""

    def represent_data(self, data: object) -> yaml.Node:
        node = super().represent_data(data)
        if isinstance(node, yaml.CollectionNode):
            node.flow_style = isinstance(data, list) or (len(repr(data)) < 80 and "(" not in repr(data))
        return node


if __name__ == "__main__":
    if sys.argv[1:] == ["drop-ins"]:
        offered = python_names(DROP_INS)
    else:
        offered = {part: describe() for part, describe in STILL.items()} | asyncio.run(running())
    yaml.dump(offered, sys.stdout, _Dumper, width=118, allow_unicode=True)
