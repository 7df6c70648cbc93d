"""Checks comments and docs: cited rules exist, links resolve, and standard terms are used."""

from __future__ import annotations

import ast
import codeop
import re
import runpy
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from waiting import HANG_S

from agi.core.dht.protocol import space
from agi.core.dht.storage import reserve

ROOT = Path(__file__).parents[3]
PAGES = [*ROOT.glob("*.md"), *sorted([*ROOT.glob("docs/**/*.md"), *ROOT.glob("design/*.md")])]
CODE = [
    path
    for folder in ("src", "lab", "tests", "bench", "examples", "scripts")
    for path in sorted((ROOT / folder).rglob("*.py"))
    if "_pb2" not in path.name and path != Path(__file__)
]
RULE = re.compile(r"(?<![\w./-])([APIVDTHGSRXQJLWCMNOBEU]\d{1,2})(?![\w.(/=])")
"""A citation such as T5. Hosts, paths and names of variables that look alike have other neighbours."""
NO_RULES = {"test_quorum.py", "test_linearizability.py"}
"""Files in which such a word also names something else."""
MODULE_PATH = re.compile(r"(?<![\w/.*{}-])(?:[\w-]+/)*\w+\.py\b")
NOT_OURS = {"func_code.py", "queue.py", "train.py"}
"""Files of joblib, or of the user in an example."""
UNCLEAR = re.compile(
    r"\b(?:mend(?:s|ed|ing)?|by meaning|under way|for ever|laid aside|queues? of work|changes? of the members"
    r"|short cuts?|anew)\b",
    re.IGNORECASE,
)
"""Phrases that always have a standard replacement, such as "fix", "vector search", "in flight" or "fast path"."""


def _lines(paths: list[Path], pattern: re.Pattern[str]) -> Iterator[tuple[str, str]]:
    for path in paths:
        for number, line in enumerate(path.read_text(encoding="utf-8").splitlines(), 1):
            for found in pattern.finditer(line):
                yield f"{path.relative_to(ROOT)}:{number}", found[found.re.groups and 1]


def test_every_cited_rule_is_in_the_rule_book() -> None:
    page = (ROOT / "design/protocol.md").read_text(encoding="utf-8")
    known = set(re.findall(r"^- \*\*([A-Z]\d+)\.\*\*", page, re.M))
    assert set(re.findall(r"^\| \[([A-Z])\]", page, re.M)) == {rule[0] for rule in known}, "the table lists each group"
    assert all(RULE.fullmatch(rule) for rule in known), "RULE matches citations of each group"
    assert {"P1", "I1", "V1", "D1", "T1", "H1", "G1", "R1", "L1"} <= known
    cited = [
        each for each in _lines([*CODE, *PAGES], RULE) if each[0].partition(":")[0].rpartition("/")[2] not in NO_RULES
    ]
    assert len(cited) > 100, "the pattern finds citations"
    assert [each for each in cited if each[1] not in known] == []


def test_prose_uses_plain_words() -> None:
    assert list(_lines([*CODE, *PAGES], UNCLEAR)) == []


def test_the_guide_keeps_its_budget() -> None:
    pages = {page.name: page.read_text(encoding="utf-8") for page in ROOT.glob("docs/*.md")}
    words = {name: len(text.split()) for name, text in pages.items()}
    advice = "move a detail to the docstring, help or setting that it concerns"
    assert {name: count for name, count in words.items() if count > 2000} == {}, advice
    assert sum(words.values()) <= 25_000, advice
    assert [name for name, text in pages.items() if "# Edge cases" in text] == [], advice


def test_the_page_of_limits_is_current() -> None:
    written = runpy.run_path(str(ROOT / "scripts/limits_page.py"))["PAGE"]
    assert (ROOT / "docs/reference/limits.md").read_text(encoding="utf-8") == written, "change scripts/limits_page.py"


@pytest.mark.real_time
@pytest.mark.parametrize("name", ["alerts", "commands"])
def test_generated_pages_are_current(name: str) -> None:
    if name == "commands" and sys.platform == "win32":
        pytest.skip("the page describes commands that Windows refuses")
    command = [sys.executable, ROOT / f"scripts/{name}_page.py"]
    written = subprocess.run(command, capture_output=True, check=True, encoding="utf-8", timeout=HANG_S).stdout
    assert (ROOT / f"docs/reference/{name}.md").read_text(encoding="utf-8") == written, "run `make generate`"


def test_the_design_of_full_disks_has_the_sizes_of_the_code() -> None:
    page = " ".join((ROOT / "design/node.md").read_text(encoding="utf-8").split())
    phrases = [
        f"writes at most {space.SMALL_BYTES >> 10} KiB",
        f"grows by at most {space.IGNORED_GROWTH_BYTES} bytes",
        f"reserve and up to {reserve.SPARE_BYTES >> 20} MiB more",
        f"its log and {reserve.RESUME_SPARE_BYTES >> 20} MiB more",
        f"never had {2 * reserve.STEP_BYTES >> 20} MiB free",
        f"less than {reserve.DATA_BYTES_MIN >> 20} MiB of data",
        f"closes with {reserve.LOW_SPACE_BYTES >> 20} MiB free",
    ]
    assert [phrase for phrase in phrases if phrase not in page] == []


def _has_heading(page: Path, anchor: str) -> bool:
    heads = re.findall(r"^#+ (.+)$", page.read_text(encoding="utf-8"), re.M)
    return anchor in {re.sub(r"[^\w\- ]", "", head.lower()).replace(" ", "-") for head in heads}


def test_modules_that_comments_cite_exist() -> None:
    sources = [path for path in CODE if path.relative_to(ROOT).parts[0] in ("src", "lab")]
    cited = [each for each in _lines(sources, MODULE_PATH) if each[1] not in NOT_OURS]
    assert len(cited) > 20, "the pattern finds paths"
    missing = [each for each in cited if not any((top / each[1]).exists() for top in (ROOT / "src/agi/core/dht", ROOT))]
    assert missing == [], "give the path from the package root, or from the repository root"


def test_pages_that_the_code_names_exist() -> None:
    settings = [
        path for folder in ("configs", "deploy", "docker") for path in (ROOT / folder).rglob("*") if path.is_file()
    ]
    named = list(_lines([*CODE, *settings], re.compile(r"\b(?:docs|design)/[\w/-]+\.md(?:#[\w-]+)?")))
    assert len(named) > 20, "the pattern finds names"
    for place, target in named:
        path, _, anchor = target.partition("#")
        assert (ROOT / path).exists(), f"{place} names {path}"
        assert not anchor or _has_heading(ROOT / path, anchor), f"{place} names {target}"


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_resolve(page: Path) -> None:
    text = re.sub(r"```.*?```", "", page.read_text(encoding="utf-8"), flags=re.S)
    for target in re.findall(r"\]\(([^)\s]+)\)", text):
        if re.match(r"[a-z]+:", target):
            continue
        path, _, anchor = target.partition("#")
        linked = (page.parent / path).resolve() if path else page
        assert linked.exists(), f"{target} leads nowhere"
        if anchor:
            assert _has_heading(linked, anchor), f"{target} names no heading"


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_programs_can_be_pasted_at_pythons_prompt(page: Path) -> None:
    """Before Python 3.13 the prompt refuses a block whose next statement follows without an empty line."""
    complete = codeop.CommandCompiler()
    complete.compiler.flags |= ast.PyCF_ALLOW_TOP_LEVEL_AWAIT  # As `python -m asyncio` does.
    for program in re.findall(r"^```python\n(.*?)^```", page.read_text(encoding="utf-8"), re.M | re.S):
        typed = ""
        for line in [*program.splitlines(), ""]:
            typed += f"{line}\n"
            try:
                typed = "" if complete(typed[:-1]) else typed
            except IndentationError:
                assert page.name == "integrations.md", f"the prompt ends this block at the empty line before {line!r}"
                break  # Its longer programs are for a file.
            except SyntaxError as error:
                pytest.fail(f"{error.msg}: put an empty line before {line!r}")
