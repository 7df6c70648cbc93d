"""The terminal view of `scan`: each key with its value's size and a preview."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain, islice

from rich.cells import cell_len, set_cell_size

from agi.core.dht.cli import output
from agi.core.dht.types import Entry

READ_AHEAD_ENTRIES = 200
"""How many entries `scan` reads ahead to choose the width of the key column. Later entries are printed as they
arrive."""
KEY_MAX = 32
"""The maximum width of the key column in the output of `scan`. A longer key is printed on its own line."""
SIZE = 10


def show(entries: Iterable[tuple[Entry, int]]) -> None:
    """Prints a table of a scan's entries. Each entry comes with the size of its whole value."""
    left = iter(entries)
    first = list(islice(left, READ_AHEAD_ENTRIES))
    if not first:
        output.note("no keys")
        return
    widths = [cell_len(output.printable(entry.key)) for entry, _ in first]
    wide = max((width for width in widths if width <= KEY_MAX), default=len("key"))
    output.styled(f"{'key':<{wide}}  {'size':>{SIZE}}  value begins with", "title")
    for entry, size in chain(first, left):
        for line in _lines(entry, size, wide):
            output.write(f"{line}\n".encode())


def _lines(entry: Entry, size: int, wide: int) -> Iterator[str]:
    key = output.printable(entry.key)
    if cell_len(key) > wide:
        yield key
        key = ""
    room = output.width() - wide - SIZE - 4
    text = output.printable(output.value_text(entry.value[: 4 * room]))  # A character has at most 4 bytes.
    if cell_len(text) > room or size > 4 * room:
        text = f"{set_cell_size(text, room - 1)}…"
    yield f"{set_cell_size(key, wide)}  {output.size_text(size):>{SIZE}}  {text}".rstrip()
