"""Writes measured figures into the documentation.

A block is the text between `<!-- figures: NAME -->` and `<!-- /figures -->`. Its generator finds it by name, so a block
can move to another page. Every block ends with a label that states the version and the machine. Only the first block of
a page shows its label, and the others have it in a comment.
"""

from __future__ import annotations

import argparse
import os
import re
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from statistics import median

from bench.machine import provenance

ROOT = Path(__file__).parents[1]
BLOCK = re.compile(r"<!-- figures: ([\w-]+) -->\n(.*?)<!-- /figures -->", re.DOTALL)
PLOTS = "docs/reference/benchmarks"


def add_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--docs", type=Path, metavar="ROOT", help="write the figures into the pages of this checkout")


def blocks(root: Path) -> Iterator[tuple[Path, re.Match[str]]]:
    """Yields each block with its page. The groups of a match are the block's name and text."""
    for page in (root / "README.md", *sorted((root / "docs").rglob("*.md"))):
        for block in BLOCK.finditer(page.read_text(encoding="utf-8")):
            yield page, block


def write(root: Path, name: str, text: str, label: str = "", plot: tuple[str, Path] | None = None) -> None:
    """Replaces a block with the text, the plot (a description and a file) and the label, which defaults to this
    machine's. Raises LookupError unless exactly one block has that name."""
    found = [(page, block) for page, block in blocks(root) if block[1] == name]
    if len(found) != 1:
        raise LookupError(f"exactly one page in {root} must have the block <!-- figures: {name} -->; got {len(found)}")
    ((page, block),) = found
    label = label or provenance()
    if page.name == "README.md":
        label = label.partition(";")[0].removesuffix(".") + "."  # The linked pages describe the machine in full.
    image = [f"![{plot[0]}]({os.path.relpath(plot[1], page.parent)})"] if plot else []
    is_first = BLOCK.search(block.string, endpos=block.start()) is None
    body = "\n\n".join([text.strip(), *image, f"*{label}*" if is_first else f"<!-- {label} -->"])
    page.write_text(f"{block.string[: block.start(2)]}\n{body}\n\n{block.string[block.end(2) :]}", encoding="utf-8")


def table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Returns a Markdown table."""
    return "".join(f"| {' | '.join(row)} |\n" for row in [head, ["---"] * len(head), *rows])


def rounded(value: float) -> str:
    """Formats a value with three significant digits."""
    value = float(f"{value:.3g}")
    return f"{value:,.0f}" if value >= 100 else f"{value:g}"


def two_digits(value: float) -> str:
    """Formats a value with two significant digits, which is as many as repeat between runs."""
    value = float(f"{value:.2g}")
    return f"{value:,.0f}" if value >= 10 else f"{value:#.2g}"


def with_range(values: Sequence[float]) -> str:
    """Formats the median of several rounds, with their lowest and highest value."""
    return f"{two_digits(median(values))} ({two_digits(min(values))} to {two_digits(max(values))})"


def callers(count: int | str) -> str:
    return "1 caller" if int(count) == 1 else f"{count} callers"
