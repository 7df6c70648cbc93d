"""Lets the nodes evaluate a whole filter, because keyword statistics count only the items that certainly match (M14).

`fields_of` describes only short strings and numbers. An item with terms therefore also has one field for
each path in its value, with a list of digests: that of the value, and those of its elements. Where that cannot decide a
condition, as for a substring of a long text or a Decimal, the nodes select the item and the store decides.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from datetime import date
from itertools import islice
from typing import Any, NamedTuple, TypeAlias
from uuid import UUID

import xxhash

from agi.core.dht.integrations.collection import NOTHING, filter_for_nodes
from agi.core.dht.integrations.langgraph.filters import BETWEEN, NUMBER, fields_of, number_of, where_of
from agi.core.dht.protocol.formats.metadata import Field, from_numpy
from agi.core.dht.search import filters
from agi.core.dht.search.filters import AMONG, AND, EXISTS, LOGICAL, NOT, OR, ORDER, Path

DIGESTS = 2 * NUMBER
"""The start of these fields' names, and the name of the flag that an item has them."""
DIGESTS_MAX = 20_000
"""An item that needs more has none, because too much metadata would hide it from searches."""
ELEMENTS_MAX = 64
"""The elements of a longer list get no digests, which may be larger than they are."""
OPAQUE, UNCOPIED_TEXT, DICT = range(3)
"""Marks among the digests: a value that has no digest, a string that the other fields lack, and a dict."""

Where: TypeAlias = dict[str, Any] | bool


class _Bounds(NamedTuple):
    """Filters for the items that certainly satisfy a condition, and for those that may."""

    certain: Where
    possible: Where


_UNKNOWN = _Bounds(certain=False, possible=True)


def fields_with_digests(value: Mapping[str, Any]) -> dict[str, Field]:
    fields = fields_of(value)
    digests = dict[str, Any]()
    found = [*islice(_digests(value, (), fields), DIGESTS_MAX + 1)]
    if len(found) > DIGESTS_MAX:
        return fields
    for path, digest in found:
        digests.setdefault(_field(path), []).append(digest)
    return fields | digests | {DIGESTS: True}


def where_with_digests(wanted: Mapping[str, Any]) -> Mapping[str, Any]:
    """Like `where_of`, but narrower for the items that have digests."""
    rough = where_of(wanted)
    where = _join(AND, [rough or True, _join(OR, [{DIGESTS: {EXISTS: False}}, _bounds(wanted, ()).possible])])
    return filter_for_nodes(rough if isinstance(where, bool) else where, rough)


def certain_of(wanted: Mapping[str, Any]) -> Mapping[str, Any]:
    """Returns a filter for the items whose fields prove that they match."""
    by_digests = _join(AND, [{DIGESTS: True}, _bounds(wanted, ()).certain])
    by_copies = _proven_by_copies(wanted, ())
    choices = _join(OR, [by_digests, by_copies]), by_digests, by_copies
    return filter_for_nodes(*(each for each in choices if isinstance(each, dict)), NOTHING)


def _proven_by_copies(wanted: Any, path: Path) -> Where:
    """Decides the most common conditions without digests, which the items of version 0.11 lack."""
    field = BETWEEN.join(path)
    parts = list[Where]()
    for name, operand in wanted.items() if isinstance(wanted, Mapping) else [(filters.EQUAL, wanted)]:
        values = [*operand] if name == AMONG else [operand]
        are_numbers = all(map(_is_exact_number, values))
        is_equality = name in (filters.EQUAL, AMONG)
        if name in (AND, OR):
            parts.append(_join(name, [_proven_by_copies(each, path) for each in operand]))
        elif is_equality and all(isinstance(each, str) for each in values):
            parts.append({field: {AMONG: values}})
        elif is_equality and are_numbers:  # A numeric string has both fields.
            parts.append({NUMBER + field: {AMONG: [*map(float, values)]}, field: {EXISTS: False}})
        elif name in ORDER and are_numbers:
            parts.append({NUMBER + field: {name: float(operand)}})
        else:
            parts.append(not name.startswith(("$", NUMBER)) and _proven_by_copies(operand, (*path, name)))
    return _join(AND, parts or [False])


def _is_exact_number(value: Any) -> bool:
    """Whether no other integer rounds to the same float."""
    return isinstance(value, int | float) and abs(value) < 1 << 53


def _digests(value: Mapping[str, Any], outer: Path, fields: Mapping[str, Field]) -> Iterator[tuple[Path, int]]:
    for name, each in value.items():
        path = (*outer, str(name))
        yield path, _digest(each)
        if isinstance(each, dict):
            yield path, DICT
            yield from _digests(each, path, fields)
        elif isinstance(each, list) and len(each) > ELEMENTS_MAX:
            yield path, OPAQUE
        elif isinstance(each, list):
            yield from ((path, _digest(element, "in")) for element in each)
        elif isinstance(each, str) and fields.get(BETWEEN.join(path)) != each:
            yield path, UNCOPIED_TEXT


def _field(path: Path) -> str:
    return f"{DIGESTS}{xxhash.xxh3_64_hexdigest(ascii([*map(str.__str__, path)]).encode())}"


def _digest(value: Any, role: str = "") -> int:
    try:
        return int(xxhash.xxh3_64_intdigest(f"{role}{_canonical(value)}".encode())) >> 1
    except (TypeError, RecursionError):
        return OPAQUE


def _canonical(value: Any) -> str:
    """Returns a text that is equal for values that are equal in Python. Raises TypeError for an unknown type."""
    kind: Any = type(value)
    if kind.__eq__ is str.__eq__:  # Also the member of a StrEnum.
        return ascii(str.__str__(value))
    if kind in (bool, int) or (kind is float and value.is_integer()):
        return hex(int(value))
    if value is None or (kind in (float, UUID, date) and value == value):  # NaN equals nothing.
        return ascii(value)
    if kind is list:
        return f"[{','.join(map(_canonical, value))}]"
    if kind is dict:
        return f"{{{','.join(sorted(_canonical([*pair]) for pair in value.items()))}}}"
    raise TypeError(kind)


# --- filters, by the rules of `predicate_of`


def _bounds(wanted: Any, path: Path) -> _Bounds:
    wanted = from_numpy(wanted)
    if isinstance(wanted, Mapping):
        return _combine(AND, [_part(name, each, path) for name, each in wanted.items()] or [_is_dict(path)])
    if isinstance(wanted, list | tuple):  # Its elements are filters too.
        is_flat = not any(isinstance(each, Mapping | list) for each in wanted)
        return _equals_any(path, [[*wanted]]) if is_flat else _UNKNOWN
    return _equals_any(path, [wanted])


def _part(name: str, wanted: Any, path: Path) -> _Bounds:
    if name in LOGICAL:
        parts = [_bounds(each, path) for each in ([wanted] if isinstance(wanted, Mapping) else wanted)]
        return _negate(_combine(OR, parts)) if name == NOT else _combine(name, parts)
    if name.startswith("$"):
        return _operator(name, from_numpy(wanted), path)
    found = _bounds(wanted, (*path, name))
    if "." in name:
        is_literal = _exists((*path, name))
        nested = _bounds(wanted, (*path, *name.split(".")))
        found = _combine(OR, [_combine(AND, [is_literal, found]), _combine(AND, [_negate(is_literal), nested])])
    return _combine(AND, [_is_dict(path), found])


def _operator(name: str, operand: Any, path: Path) -> _Bounds:
    if name == EXISTS:
        return _exists(path) if operand else _negate(_exists(path))
    if name in filters.EQUALITY_OPERATORS:
        found = _equals_any(path, [*operand] if name in (AMONG, filters.NOT_AMONG) else [operand])
        return found if name in (filters.EQUAL, AMONG) else _negate(found)
    parts = [_has_any(path, [_digest(operand, "in")])] if name == filters.CONTAINS else []
    field = BETWEEN.join(path)
    is_copied = not any(each.startswith((NUMBER, "$")) for each in path)
    number = number_of(operand) if name in ORDER else None
    if number is not None:
        # Numbers that differ may round to the same float, so the digest decides at the bound.
        near = _Bounds(*({NUMBER + field: {name[:3] + end: number}} for end in ("", "e"))) if is_copied else _UNKNOWN
        equal = _equals_any(path, [operand])
        return _combine(OR, [near, equal]) if name.endswith("e") else _combine(AND, [near, _negate(equal)])
    if type(operand) is str or (isinstance(operand, str) and name not in ORDER):  # A subclass has no order.
        text: Where = is_copied and {field: {name: operand}}
        parts.append(_Bounds(text, _join(OR, [text, _has_any(path, [UNCOPIED_TEXT]).possible, not is_copied])))
    return _combine(OR, parts) if parts else _UNKNOWN


def _equals_any(path: Path, values: list[Any]) -> _Bounds:
    found = _has_any(path, [*map(_digest, values)])
    return _combine(OR, [found, _negate(_exists(path))]) if any(each is None for each in values) else found


def _has_any(path: Path, digests: list[int]) -> _Bounds:
    if OPAQUE in digests:
        return _UNKNOWN
    return _Bounds({_field(path): {AMONG: digests}}, {_field(path): {AMONG: [*digests, OPAQUE]}})


def _exists(path: Path) -> _Bounds:
    where = {_field(path): {EXISTS: True}}
    return _Bounds(where, where)


def _is_dict(path: Path) -> _Bounds:
    where = not path or _has_any(path, [DICT]).certain
    return _Bounds(where, where)


def _negate(bounds: _Bounds) -> _Bounds:
    return _Bounds(*(not each if isinstance(each, bool) else {NOT: each} for each in reversed(bounds)))


def _combine(operator: str, parts: list[_Bounds]) -> _Bounds:
    return _Bounds(*(_join(operator, side) for side in zip(*parts, strict=True)))


def _join(operator: str, parts: Iterable[Where]) -> Where:
    neutral = operator == AND
    left = [part for part in parts if part is not neutral]
    if any(isinstance(part, bool) for part in left):
        return not neutral
    if not left:
        return neutral
    return {operator: left} if len(left) > 1 else left[0]
