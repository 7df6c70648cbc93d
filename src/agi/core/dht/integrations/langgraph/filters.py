"""The filters of LangGraph's store, and the part of them that nodes can evaluate.

They have the operators of search/filters.py, but compare values as LangGraph's own stores do: True equals 1, and a
numeric string is ordered as a number. An item may also hold values that metadata cannot. The store therefore checks
every item itself, and the nodes get a filter that may match more items, but never fewer.

For the nodes, an item's metadata has its short strings, named by their paths. Anything that converts to a number is
also stored as that number, in a field whose name starts with NUMBER.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from typing import Any, TypeAlias

from agi.core.dht.errors import InvalidRequest
from agi.core.dht.protocol.formats.metadata import Field, field_of, from_numpy, is_scalar, name_of
from agi.core.dht.search import filters
from agi.core.dht.search.filters import AND, LOGICAL, MISSING, NOT, OPERATORS, OR, ORDER, kind_of, value_at

TEXT_CHARS = 128
"""Longer strings are not copied to the metadata."""
NUMBER = "#"
BETWEEN = "\0"

Predicate: TypeAlias = Callable[[Any], bool]


def predicate_of(wanted: Any, *, top: bool = True) -> Predicate:
    """Returns a function that tests a value against a filter. Raises ValueError if the filter is malformed."""
    wanted = from_numpy(wanted)
    if isinstance(wanted, Mapping):
        parts = [_part(name, each, top) for name, each in wanted.items()] or [lambda value: isinstance(value, dict)]
        return lambda value: all(part(value) for part in parts)
    if isinstance(wanted, list | tuple):
        elements = [predicate_of(each, top=False) for each in wanted]
        return lambda value: (
            isinstance(value, list)
            and len(value) == len(elements)
            and all(matches(each) for matches, each in zip(elements, value, strict=True))
        )
    return lambda value: bool(_or_none(value) == wanted)


def _part(name: str, wanted: Any, top: bool) -> Predicate:
    if name in LOGICAL:
        listed = [wanted] if name == NOT and isinstance(wanted, Mapping) else wanted
        if not isinstance(listed, list | tuple) or not listed or not all(isinstance(each, Mapping) for each in listed):
            raise ValueError(f"{name} takes a list of at least one filter; got {wanted!r:.40}")
        parts = [predicate_of(each, top=top) for each in listed]
        if name == AND:
            return lambda value: all(part(value) for part in parts)
        return lambda value: any(part(value) for part in parts) is (name == OR)
    if name.startswith("$"):
        if top or name not in OPERATORS:
            known = f"{', '.join(LOGICAL)}, and on a field {', '.join(OPERATORS)}"
            raise ValueError(f"filter operator must be one of {known}; got {name!r:.40}")
        return _operator(name, from_numpy(wanted))
    matches = predicate_of(wanted, top=False)
    return lambda value: isinstance(value, dict) and matches(value_at(value, (name,)))


def _operator(name: str, operand: Any) -> Predicate:
    if name in (filters.EQUAL, filters.NOT_EQUAL):
        return lambda value: bool(_or_none(value) == operand) is (name == filters.EQUAL)
    if name in ORDER:
        return lambda value: _is_ordered(from_numpy(value), ORDER[name], operand)
    if name in (filters.AMONG, filters.NOT_AMONG) and isinstance(operand, list | tuple | set | frozenset):
        listed = [*operand]
        return lambda value: (_or_none(value) in listed) is (name == filters.AMONG)
    if name == filters.CONTAINS:
        kinds = (list, str) if isinstance(operand, str) else list
        return lambda value: isinstance(value, kinds) and operand in value
    if name == filters.CONTAINS_ANY_CASE and isinstance(operand, str):
        return lambda value: isinstance(value, str) and operand.casefold() in value.casefold()
    if name == filters.EXISTS and isinstance(operand, bool):
        return lambda value: (value is not MISSING) is operand
    takes = {filters.CONTAINS_ANY_CASE: "a string", filters.EXISTS: "True or False"}.get(name, "a list")
    raise ValueError(f"the filter {name} takes {takes}; got {operand!r:.40}")


def _or_none(value: Any) -> Any:
    return None if value is MISSING else value


def _is_ordered(value: Any, compare: Callable[[Any, Any], Any], operand: Any) -> bool:
    if number_of(operand) is None:
        return kind_of(value) == kind_of(operand) != filters.ValueKind.UNORDERED and bool(compare(value, operand))
    try:  # Integers stay exact.
        return bool(compare(*(each if isinstance(each, int) else float(each) for each in (value, operand))))
    except (TypeError, ValueError):  # A missing or non-numeric field does not match.
        return False


def number_of(value: Any) -> float | None:
    """Returns the nearest finite float, or None if the value is not numeric."""
    try:
        number = float(value)
    except OverflowError:
        number = math.inf if value > 0 else -math.inf
    except (TypeError, ValueError):
        return None
    return None if math.isnan(number) else max(-sys.float_info.max, min(number, sys.float_info.max))


# --- for the nodes


def fields_of(value: Mapping[str, Any]) -> dict[str, Field]:
    """Returns the metadata on which nodes can filter an item. Omits names and strings that are invalid in metadata,
    because they are invalid in the nodes' filters too."""
    fields = {}
    for name, each in _fields(value, ""):
        with suppress(InvalidRequest):
            fields[name_of(name)] = field_of(each, name)
    return fields


def _fields(value: Mapping[str, Any], path: str) -> Iterator[tuple[str, Field]]:
    for name, each in value.items():
        # Such a name could overwrite another field's numeric form, and nodes never filter on it.
        if str(name).startswith(NUMBER):
            continue
        if isinstance(each, Mapping):
            yield from _fields(each, f"{path}{name}{BETWEEN}")
            continue
        if _is_short(each):
            yield f"{path}{name}", each
        if (number := number_of(from_numpy(each))) is not None:
            yield f"{NUMBER}{path}{name}", number


def where_of(wanted: Any, path: tuple[str, ...] = ()) -> dict[str, Any]:
    """Returns the part of a valid filter that nodes can evaluate."""
    parts = [part for part in _conditions(wanted, path) if part]
    merged = {name: each for part in parts for name, each in part.items()}
    return merged if len(merged) == sum(map(len, parts)) else {AND: parts}


def _conditions(wanted: Any, path: tuple[str, ...]) -> Iterator[dict[str, Any]]:
    field = BETWEEN.join(path)
    if not isinstance(wanted, Mapping):
        wanted = {filters.EQUAL: wanted}
    bounds = {}
    for name, given in wanted.items():
        operand = from_numpy(given)
        number = number_of(operand) if name in ORDER else None
        if name == AND:
            yield from (where_of(each, path) for each in operand)
        elif name == OR:
            branches = [where_of(each, path) for each in operand]
            yield {OR: branches} if all(branches) else {}
        elif number is not None:
            bounds[name[:3] + "e"] = number  # Inclusive, because numbers that differ may round to the same float.
        elif name in (filters.EQUAL, filters.AMONG):
            values = [operand] if name == filters.EQUAL else [*map(from_numpy, operand)]
            if all(map(_is_short, values)):
                yield {field: {filters.AMONG: values}}
            elif all(is_scalar(each) and not isinstance(each, str) for each in values):
                yield {NUMBER + field: {filters.AMONG: [*map(float, values)]}}
        elif name == filters.NOT_EQUAL and _is_short(operand):
            yield {field: {name: operand}}
        elif not name.startswith(("$", NUMBER)) and "." not in name:
            yield where_of(operand, (*path, name))
    if bounds:
        yield {NUMBER + field: bounds}


def _is_short(value: Any) -> bool:
    return isinstance(value, str) and len(value) <= TEXT_CHARS
