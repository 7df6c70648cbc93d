""" "Did you mean" suggestions for settings that are misspelt or placed in the wrong group."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from difflib import SequenceMatcher

SCORE_MARGIN = 0.05
"""All names that score within this margin of the best match are suggested."""
SUGGESTIONS_MAX = 3
GIVEN_MAX = 100
"""Input is truncated to this length to bound the matching time. No setting has a longer name."""
SCORE_MIN = 0.9
"""The minimum similarity score for a setting to be suggested in place of an unknown name. Lower scores are far-fetched,
such as `force_start_without` for `foo.bar`."""


def nearest(given: str, known: Iterable[str]) -> list[str]:
    """Returns the known names most similar to `given`, best first, or an empty list if none is close.

    >>> names = ["network.timeout_ms", "network.port", "cluster.name", "replication.factor"]
    >>> nearest("timeout", names), nearest("cluster.factor", names), nearest("netwrok.prot", names)
    (['network.timeout_ms'], ['replication.factor'], ['network.port'])
    """
    words = _words(given[:GIVEN_MAX])
    scores = sorted(((_score(words, _words(name)), name) for name in known), key=lambda found: (-found[0], found[1]))
    return [name for score, name in scores if score >= max(SCORE_MIN, scores[0][0] - SCORE_MARGIN)][:SUGGESTIONS_MAX]


def advice(names: Sequence[str]) -> str:
    """Returns the hint for an unknown name, given the similar names.

    >>> advice(["dht.network.port"]), advice([])
    ('did you mean dht.network.port?', '`agi-dht docs configuration` lists all')
    """
    return f"did you mean {either(names)}?" if names else "`agi-dht docs configuration` lists all"


def either(names: Sequence[str]) -> str:
    """Joins names into an English list of alternatives.

    >>> either(["a"]), either(["a", "b", "c"])
    ('a', 'a, b or c')
    """
    return " or ".join(filter(None, (", ".join(names[:-1]), names[-1])))


def _words(name: str) -> list[str]:
    return re.split(r"[._-]+", name.lower())


def _score(given: Sequence[str], known: Sequence[str]) -> float:
    """Returns how similar a mistyped name is to a known one, given their words. It averages each given word's best
    match, counting the last word twice, and adds half of the whole names' similarity."""
    scores = [max(_similarity(word, other) for other in known) for word in given]
    whole = _similarity(" ".join(given), " ".join(known))
    return (sum(scores) + scores[-1]) / (len(scores) + 1) + whole / 2


def _similarity(one: str, other: str) -> float:
    return SequenceMatcher(None, one, other, autojunk=False).ratio()
