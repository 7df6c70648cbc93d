"""`agi-dht docs`: displays the documentation bundled with the package."""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path

import click

from agi.core.dht.cli import output
from agi.core.dht.cli.connection import json_option

_PACKAGE = Path(__file__).parents[2]
_PLACES = _PACKAGE / "docs", _PACKAGE.parents[3] / "docs"
"""The docs directory of an installed package, and that of a source checkout."""
_HEADING = re.compile(r"^(#+) (.+)$", re.MULTILINE)
_INDEX_ROW = re.compile(r"^\| \[[^\]]+\]\(([\w-]+)\.md\)", re.MULTILINE)
_LINK = re.compile(r"\[([^\]]+)\]\((?!https?://)[^)]+\)")


def pages() -> dict[str, Path]:
    """Returns the Markdown files of the bundled documentation by page name, such as `redis`."""
    for place in _PLACES:
        if found := {path.stem: path for path in sorted(place.glob("*.md"))}:
            return found
    return {}


def section(text: str, anchor: str) -> str | None:
    r"""Returns the section of a Markdown page whose heading has this link anchor, or None if there is no such heading.

    >>> section("# A\n\n## Two words\n\nx\n\n### Deeper\n\n## C\n", "two-words")
    '## Two words\n\nx\n\n### Deeper\n\n'
    """
    begin, depth = None, 0
    for found in _HEADING.finditer(text):
        if begin is None:
            if re.sub(r"[^\w -]", "", found[2].lower()).replace(" ", "-") == anchor:
                begin, depth = found.start(), len(found[1])
        elif len(found[1]) <= depth:
            return text[begin : found.start()]
    return None if begin is None else text[begin:]


def groups(index: str) -> dict[str, list[str]]:
    r"""Parses the documentation's index page. Returns the names of the pages listed under each heading, in order.

    >>> groups("# Index\n\n## Tutorial\n\n| [First steps](quickstart.md) | Install |\n")
    {'Tutorial': ['quickstart']}
    """
    return {part.partition("\n")[0]: _INDEX_ROW.findall(part) for part in index.split("\n## ")[1:]}


def _list_pages(known: dict[str, Path]) -> None:
    texts = {name: path.read_text(encoding="utf-8") for name, path in known.items()}
    titles = {name: text.partition("\n")[0].removeprefix("# ") for name, text in texts.items()}
    grouped = groups(texts.get("index", ""))
    if output.as_json():
        output.document({"pages": titles, "groups": grouped})
    elif sys.stdout.isatty():
        width = max(map(len, titles), default=0)
        for heading, names in grouped.items():
            output.line(heading)
            for name in names:
                output.line(f"  {name:<{width}}  {titles[name]}")
            output.line("")
        output.line("Show a page with `agi-dht docs NAME`.")
    else:  # Scripts get one row per page, without headings.
        listed = [name for names in grouped.values() for name in names]
        for name in dict.fromkeys([*listed, *titles]):
            output.row(name, titles[name])


def _complete(context: click.Context, option: click.Parameter, incomplete: str) -> list[str]:
    return [name for name in pages() if name.startswith(incomplete)]


@click.command(short_help="Show a page of the documentation.")
@click.argument("page", required=False, shell_complete=_complete)
@json_option
def docs(page: str | None) -> None:
    """Show a page of the documentation.

    Without a page, list the pages. In a terminal, they are grouped as in the index.

    --json prints {"pages": {name: title}, "groups": {heading: [name]}} or {"text"}.

    Examples:

        agi-dht docs redis

        agi-dht docs client#codecs-of-your-own
    """
    known = pages()
    if page is None:
        _list_pages(known)
        return
    name, _, anchor = page.removeprefix("docs/").partition("#")
    found = known.get(name.removesuffix(".md").lower())
    if found is None:
        raise click.BadParameter(f"there is no page {name!r}. `agi-dht docs` lists them", param_hint="PAGE")
    text = found.read_text(encoding="utf-8")
    if anchor and (part := section(text, anchor)) is None:
        headings = ", ".join(heading[2] for heading in _HEADING.finditer(text))
        raise click.BadParameter(f"{name} has no section {anchor!r}, only: {headings}", param_hint="PAGE")
    text = part if anchor and part else text
    if output.as_json():
        output.document({"text": text})
    else:
        _show(text)


def _show(text: str) -> None:
    """Prints raw Markdown, or renders it in a pager if stdout is a terminal."""
    if not sys.stdout.isatty():
        output.write(text.encode())
        return
    from rich.console import Console
    from rich.markdown import Markdown

    os.environ.setdefault("LESS", "-FR")  # Without -R, less shows colours as raw escape codes.
    console = Console(width=min(output.width(), 110))
    with console.pager(styles=True):
        console.print(Markdown(_LINK.sub(r"\1", text)))
