"""Gives an imported multi-key value parts of its own if the cluster still has parts of it.

Clients may be using the live value. Their writes delete the parts that it no longer needs, including those that the
import has just stored again, and that the imported manifest is about to reference.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable, Iterator
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from agi.core.dht.cli.transfer.rows import LoadItem
from agi.core.dht.errors import DHTError
from agi.core.dht.jobs import backup
from agi.core.dht.parts import declared

if TYPE_CHECKING:
    from agi.core.dht.client import SyncDHTClient


def copy_shared_parts(client: SyncDHTClient, items: Iterable[LoadItem]) -> Iterator[LoadItem]:
    """Yields the items to import, and adds a renamed copy of each part that a value in the cluster may also be using.

    A manifest is rewritten to reference the copies if all of its parts came before it, as they do in a dump. The
    original parts are imported too, for any other manifest.
    """
    rename = partial(_renamed_id, os.urandom(8))
    layouts = [(each, each.with_new_ids) for each in (*declared(), backup.CHUNKS) if each.with_new_ids is not None]
    in_use: dict[str, bool] = {}
    can_scan = True

    def is_in_use(prefix: str) -> bool:
        nonlocal can_scan
        if can_scan and prefix not in in_use:
            try:
                in_use[prefix] = any(client.iterate_keys(prefix, page_size=1))
            except DHTError:
                can_scan = False  # Copying is always safe, and avoids further timeouts.
        return in_use.get(prefix, True)

    copied: dict[str, list[str]] = {}  # The parts that have a copy, each with the parts that it references.
    for item in items:
        key = item.key
        value = item.value
        stored = [item]
        for layout, renamed in () if item.error or item.skipped or item.blocks is not None else layouts:
            with contextlib.suppress(DHTError, ValueError):  # An unparsable value is stored as is.
                if layout.has_part(key, value):
                    if is_in_use(layout.sibling_prefix(key)):
                        new_key, new_value = renamed(key, value, rename)
                        copied[key] = layout.references(key, value) if layout.is_inner and layout.is_inner(key) else []
                        stored = [replace(item, key=new_key, value=new_value, is_part=True), item]
                    break
                if copied and key.startswith(layout.heads) and _pop_copied_parts(copied, layout.references(key, value)):
                    stored = [replace(item, value=renamed(key, value, rename)[1])]
                    break
        yield from stored


def _pop_copied_parts(copied: dict[str, list[str]], parts: list[str]) -> bool:
    """Removes `parts`, and all parts that they reference, from `copied`, and returns True.

    Removes nothing and returns False if `parts` is empty or any of them is missing.
    """
    needed: set[str] = set()
    while parts:
        if (part := parts.pop()) not in copied:
            return False
        if part not in needed:
            needed.add(part)
            parts += copied[part]
    for part in needed:
        del copied[part]
    return bool(needed)


def _renamed_id(mask: bytes, name: bytes) -> bytes:
    """Returns a new id for a part, by XORing the old id with `mask`. Only the random bytes change, because an id may
    start with a size and end with a position."""
    return name[:1] + bytes(a ^ b for a, b in zip(name[1:], mask, strict=False)) + name[1 + len(mask) :]
