"""Random metadata and filters, and what a filter means in plain Python. It shares no code with the package."""

from __future__ import annotations

import operator
import random
from datetime import UTC, date, datetime, timedelta, timezone
from typing import Any

LONG = "https://wiki.example/" + "x" * 300
NUMBERS = [0, 1, 1.0, -1, 3.5, 2**53, 2**53 + 1, float(2**53), 2**63 - 1, -(2**63), 2**64 - 1, 2**64 - 2, 1e300]
TEXTS = ["", "a", "a\0", "Ab", "é", "1", LONG, LONG + "y"]
TIMES = [
    date(2026, 1, 1),
    date(2025, 6, 1),
    datetime(2026, 1, 1),
    datetime(2026, 1, 1, 0, 0, 0, 1),
    datetime(2026, 1, 1, tzinfo=UTC),
    datetime(2026, 1, 1, 2, tzinfo=timezone(timedelta(hours=2))),
    datetime(2026, 1, 1, 1, tzinfo=timezone(timedelta(hours=2))),
]
SCALARS = [None, True, False, *NUMBERS, *TEXTS, *TIMES]
VALUES = [*SCALARS, [], ["a", 1], ["a", True], [LONG, None, TIMES[0]], [["a", 1]]]
ORDER = {"$gt": operator.gt, "$gte": operator.ge, "$lt": operator.lt, "$lte": operator.le}
ABSENT = object()


def random_fields(rng: random.Random) -> dict[str, Any]:
    fields = {name: rng.choice(VALUES) for name in ("x", "y", "é", "in") if rng.random() < 0.8}
    if rng.random() < 0.5:
        fields["in"] = {"x": rng.choice(VALUES)}
    if rng.random() < 0.1:
        fields["in.x"] = rng.choice(VALUES)
    return fields


def random_filter(rng: random.Random, depth: int = 0) -> dict[str, Any]:
    where: dict[str, Any] = {}
    for _ in range(rng.choice((1, 1, 1, 2))):
        if depth < 2 and rng.random() < 0.35:
            parts = [random_filter(rng, depth + 1) for _ in range(rng.randint(1, 3))]
            name = rng.choice(("$and", "$or", "$or", "$not"))
            where[name] = parts[0] if name == "$not" and len(parts) == 1 else parts
        elif rng.random() < 0.15:
            where["in"] = {"x": _condition(rng)}
        else:
            where[rng.choice(("x", "x", "y", "é", "in.x", "none"))] = _condition(rng)
    return where


def _condition(rng: random.Random) -> Any:
    return rng.choice(
        [
            rng.choice(VALUES),
            {rng.choice(("$eq", "$ne")): rng.choice(VALUES)},
            {rng.choice(("$in", "$nin")): rng.sample(VALUES, rng.choice((0, 2, 12)))},
            {rng.choice([*ORDER]): rng.choice(NUMBERS)},
            {rng.choice([*ORDER]): rng.choice(TEXTS + TIMES)},
            {"$contains": rng.choice(("a", "b", 1, True, None, LONG, TIMES[0], ["a", 1]))},
            {"$icontains": rng.choice(("aB", "É"))},
            {"$exists": rng.random() < 0.5},
            {"$not": {"$gte": rng.choice(NUMBERS)}},
        ]
    )


def holds(where: Any, value: Any, elements: bool = True) -> bool:
    """Without `elements`, a list is compared only as a whole, as in LangGraph and in version 0.8.0."""
    if not isinstance(where, dict):
        return _is_or_has(value, where) if elements else _equal(value, where)
    return all(_holds(name, wanted, value, elements) for name, wanted in where.items())


def _holds(name: str, wanted: Any, value: Any, elements: bool) -> bool:
    if name in ("$and", "$or", "$not"):
        each = [holds(part, value, elements) for part in (wanted if isinstance(wanted, list) else [wanted])]
        return {"$and": all(each), "$or": any(each), "$not": not any(each)}[name]
    if name in ORDER:
        try:
            return not isinstance(value, bool) and ORDER[name](value, wanted)
        except TypeError:
            return False
    if name in ("$eq", "$ne", "$in", "$nin"):
        listed = wanted if name in ("$in", "$nin") else [wanted]
        return any(holds(each, value, elements) for each in listed) == (name in ("$eq", "$in"))
    if name == "$contains" and isinstance(value, list):
        return any(_equal(each, wanted) for each in value)
    if name in ("$contains", "$icontains"):
        if not isinstance(value, str) or not isinstance(wanted, str):
            return False
        return wanted in value if name == "$contains" else wanted.lower() in value.lower()
    if name == "$exists":
        return (value is not ABSENT) == wanted
    for step in [name] if isinstance(value, dict) and name in value else name.split("."):
        value = value.get(step, ABSENT) if isinstance(value, dict) else ABSENT
    return holds(wanted, value, elements)


def _is_or_has(value: Any, wanted: Any) -> bool:
    if isinstance(value, list) and not isinstance(wanted, list):
        return any(_equal(each, wanted) for each in value)
    return _equal(value, wanted)


def _equal(value: Any, wanted: Any) -> bool:
    if isinstance(value, list) and isinstance(wanted, list):
        return len(value) == len(wanted) and all(map(_equal, value, wanted))
    return (None if value is ABSENT else value) == wanted and isinstance(value, bool) == isinstance(wanted, bool)
