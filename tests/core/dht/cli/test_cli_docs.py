"""`agi-dht docs`: the documentation bundled with the package."""

import json
import re
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from agi.core.dht.cli import main
from agi.core.dht.cli.commands.docs import pages, section

ROOT = Path(__file__).parents[4]


def test_docs_prints_a_page_a_section_or_the_page_list(capfdbinary):
    assert main(["docs", "docs/redis.md"]) == 0
    assert capfdbinary.readouterr().out == (ROOT / "docs" / "redis.md").read_bytes()
    assert main(["docs", "client#codecs-of-your-own"]) == 0
    assert capfdbinary.readouterr().out.startswith(b"## Codecs of your own\n")
    assert main(["docs"]) == 0
    assert b"locks\tDistributed locks\n" in capfdbinary.readouterr().out


def test_the_index_lists_every_page_once(capfdbinary):
    assert main(["docs", "--json"]) == 0
    listing = json.loads(capfdbinary.readouterr().out)
    assert list(listing["groups"]) == ["Tutorial", "How-to: build", "How-to: operate", "Reference", "Internals"]
    listed = [name for names in listing["groups"].values() for name in names]
    assert sorted([*listed, "index"]) == sorted(listing["pages"]) == sorted(pages()), "update docs/index.md"


def test_only_a_terminal_gets_group_headings(capfdbinary, monkeypatch):
    assert main(["docs"]) == 0
    rows = [line.split("\t") for line in capfdbinary.readouterr().out.decode().splitlines()]
    assert rows[0] == ["quickstart", "Quickstart"] and sorted(name for name, _ in rows) == sorted(pages())
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    assert main(["docs"]) == 0
    shown = capfdbinary.readouterr().out.decode()
    assert re.match(r"Tutorial\n  quickstart +Quickstart\n  client +.*\n\nHow-to: build\n  transactions ", shown)


def test_unknown_page_is_a_usage_error(capfdbinary):
    assert main(["docs", "reddis"]) == 2
    assert b"`agi-dht docs` lists them" in capfdbinary.readouterr().err


def test_messages_name_pages_that_exist():
    """An installed package has no visible `docs` directory, so messages must refer to the command."""
    named = set()
    for path in (ROOT / "src").rglob("*.py"):
        named |= set(re.findall(r"agi-dht docs ([a-z][\w#-]*)", path.read_text()))
    assert len(named) > 5
    for name in named:
        page, _, anchor = name.partition("#")
        text = pages()[page].read_text()
        assert not anchor or section(text, anchor), name


@pytest.mark.heavy
def test_an_installed_package_includes_the_pages(tmp_path):
    words = ["-m", "pip", "wheel", "-q", "--no-deps", "--no-build-isolation", "-w", str(tmp_path), str(ROOT)]
    subprocess.run([sys.executable, *words], check=True, timeout=100)
    (wheel,) = tmp_path.glob("*.whl")
    names = {Path(name).stem for name in zipfile.ZipFile(wheel).namelist() if name.startswith("agi/core/dht/docs/")}
    assert names == {path.stem for path in (ROOT / "docs").glob("*.md")}
