"""`agi-dht docs`: the documentation bundled with the package."""

import importlib
import inspect
import json
import re
import shlex
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from agi.core import dht
from agi.core.dht import DHTClient, SyncDHTClient, cognitive
from agi.core.dht.cli import main
from agi.core.dht.cli.commands.docs import described, origin_of, pages, replace_links_with_commands

ROOT = Path(__file__).parents[4]
command = importlib.import_module("agi.core.dht.cli.commands.docs")


def test_docs_prints_a_page_a_section_or_the_page_list(capfdbinary):
    assert main(["docs", "docs/redis.md"]) == 0
    assert capfdbinary.readouterr().out == (ROOT / "docs" / "redis.md").read_bytes()
    assert main(["docs", "client#codecs-of-your-own"]) == 0
    assert capfdbinary.readouterr().out.startswith(b"## Codecs of your own\n")
    assert main(["docs"]) == 0
    assert b"locks\tDistributed locks\n" in capfdbinary.readouterr().out


def test_a_comment_in_a_code_block_does_not_end_a_section():
    wanted = "## A\n\n```yaml\n# comment\nkey: 1\n```\n\n"
    assert command.section(f"{wanted}## B\n", "a") == wanted


def test_the_index_lists_every_page_once(capfdbinary):
    assert main(["docs", "--json"]) == 0
    listing = json.loads(capfdbinary.readouterr().out)
    assert list(listing["groups"]) == ["Guide", "Reference", "Design"]
    listed = [name for names in listing["groups"].values() for name in names]
    assert sorted([*listed, "index"]) == sorted(listing["pages"]) == sorted(pages()), "update docs/index.md"


def test_only_a_terminal_gets_group_headings(capfdbinary, monkeypatch):
    assert main(["docs"]) == 0
    rows = [line.split("\t") for line in capfdbinary.readouterr().out.decode().splitlines()]
    assert rows[0] == ["quickstart", "Quickstart"]
    assert sorted(name for name, _ in rows) == sorted(pages())
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    assert main(["docs"]) == 0
    shown = capfdbinary.readouterr().out.decode()
    assert re.match(r"Guide\n  quickstart +Quickstart\n(  .+\n)+\nReference\n  api ", shown)


def test_unknown_page_is_a_usage_error(capfdbinary):
    assert main(["docs", "reddis"]) == 2
    assert b"`agi-dht docs` lists them" in capfdbinary.readouterr().err


def _follow_every_link(capfdbinary):
    """Runs the commands that a terminal shows in place of links."""
    shown = "".join(replace_links_with_commands(path.read_text("utf-8"), origin_of(path)) for path in pages().values())
    names = {shlex.split(name)[0].partition("#")[0] for name in re.findall(r" \(`agi-dht docs (\S+)`\)", shown)}
    assert {"locks", "ARCHITECTURE.md", "examples/grpc_client.py", "src/agi/core/dht/proto/dht.proto"} <= names
    for name in sorted(names):
        assert main(["docs", name]) == 0, name
        printed = capfdbinary.readouterr().out
        assert printed == (ROOT / name).read_bytes() if (ROOT / name).is_file() else printed, name


def test_every_link_becomes_a_command_that_works(capfdbinary):
    _follow_every_link(capfdbinary)


@pytest.mark.parametrize("name", ["../../README.md", "/README.md", "examples/../.git", "api#nothing", "api#_x"])
def test_unknown_names_and_paths_outside_the_repository_are_refused(name, capfdbinary):
    assert main(["docs", name]) == 2
    assert capfdbinary.readouterr().out == b""


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("api#touch", "Resets a key's TTL"),
        ("api#Queue.work", "work(self, function"),
        ("api#cognitive.Sessions", "class Sessions"),
        ("api#local.LocalCluster", "class LocalCluster"),
        ("api#calls-by-task", "## Calls by task"),
        ("api#valuereader", "class ValueReader"),
        ("api#acquire", "acquire(self"),
    ],
)
def test_the_api_page_shows_docstrings(name, expected, capfdbinary):
    assert main(["docs", name]) == 0
    shown = capfdbinary.readouterr().out.decode()
    assert expected in re.sub(r"(?<=,)\n +", " ", re.sub(r"\(\n +", "(", shown))  # Python 3.13 wraps long signatures.


def test_the_api_page_shows_no_special_or_private_members():
    for name in [*dht.__all__, "errors", "results", "cognitive", "local", "config"]:
        shown = described(name)
        assert shown, name
        assert not re.findall(r"^ *(?:async )?_\w+(?:\(| = |$)", shown, re.M), name
        assert not re.findall(r"__weakref__|__dict__|builtins\.|to_wire\(|add_note|For internal use", shown), name


INTERNAL = {"DHTEntry": {"count", "index"}, "PlanCache": {"_plan_or_turn"}, "SyncLock": {"_acquire"}}


def test_the_api_page_hides_internal_methods():
    for name, members in INTERNAL.items():
        path = name if hasattr(dht, name) else f"cognitive.{name}"
        kind = getattr(dht, name, None) or getattr(cognitive, name)
        for member in members:
            assert hasattr(kind, member), f"{name}.{member} no longer exists"
            assert not re.search(rf"^    (async )?{member}(\(|$)", described(path), re.M)
            assert described(f"{path}.{member}") is None


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("Lock", ["async with self\n", "async release(self", "Raises LockLost", "\n    token\n"]),
        ("DHTClient", ["DHTClient(config", "async get_many(self", "async snapshot(self"]),
        ("MappingView", ["self[key] = value", "Counts the keys at their replicas", "setdefault(self"]),
        ("Consistency", ["QUORUM = "]),
        ("Entry", ["\n    expires_ms\n"]),
        ("InvalidKey", ["class InvalidKey(InvalidRequest", "exit_code = 10"]),
    ],
)
def test_the_api_page_shows_public_members(name, expected):
    shown = described(name)
    assert [text for text in expected if text not in shown] == []


def test_the_api_page_lists_each_client_call_under_one_task():
    tasks = pages()["api"].read_text("utf-8").partition("## Effects on your process")[0]
    listed = re.findall(r"`(\w+)`", " ".join(re.findall(r"^\|[^|]+\|([^|]+)\|", tasks, re.M)))
    calls = {name for kind in (DHTClient, SyncDHTClient) for name, _ in inspect.getmembers(kind, inspect.isroutine)}
    assert sorted(listed) == sorted(name for name in calls if not name.startswith("_")), "update docs/reference/api.md"


def test_messages_name_pages_that_exist(capfdbinary):
    """An installed package has no visible `docs` directory, so messages must refer to the command."""
    named = set()
    for path in (ROOT / "src").rglob("*.py"):
        named |= set(re.findall(r"agi-dht docs ([a-z][\w#./-]*\w)", path.read_text()))
    assert len(named) > 5
    for name in named:
        assert main(["docs", name]) == 0, name


@pytest.mark.heavy
def test_an_installed_package_includes_the_pages_and_what_they_link_to(tmp_path, monkeypatch, capfdbinary):
    words = ["-m", "pip", "wheel", "-q", "--no-deps", "--no-build-isolation", "-w", str(tmp_path), str(ROOT)]
    subprocess.run([sys.executable, *words], check=True, timeout=100)
    (wheel,) = tmp_path.glob("*.whl")
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(tmp_path / "installed")
    package = tmp_path / "installed/agi/core/dht"
    monkeypatch.setattr(command, "_PACKAGE", package)
    monkeypatch.setattr(command, "_PLACES", (package / "docs", tmp_path / "no-checkout/docs"))
    assert set(pages()) == {path.stem for path in (ROOT / "docs").rglob("*.md")}
    _follow_every_link(capfdbinary)
