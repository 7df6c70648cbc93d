"""Orders states so that a short run is a good sample."""

from __future__ import annotations

import random
import re
from collections import Counter

from lab.crash_states.states import State

_SIDE_FILES = re.compile(r"dht\.open|dht\.lock|rocksdict-config|OPTIONS|\.partial")
"""A short run tries each kind of damage to these files only once."""
_TIMESTAMP = r"\d{8}T\w+(-\w+)?"
_IDENTIFIER = r"[0-9a-f]{16,}"
_NUMBER = r"(?<![A-Za-z\d])\d+"


def generalize(text: str) -> str:
    """Replaces the parts of file names that differ from run to run."""
    return re.sub(f"{_TIMESTAMP}|{_IDENTIFIER}|{_NUMBER}", "N", text)


def order_for_variety(states: list[State]) -> list[State]:
    """Puts every kind of damage first, then every kind in every step, then every kind after every operation."""
    shuffled = random.Random(1).sample(states, len(states))
    seen: Counter[tuple[object, ...]] = Counter()
    ranks = []
    for state in shuffled:
        kind = (generalize(state.damage), state.tier)
        in_step = (*kind, state.marks)
        at_moment = (*in_step, generalize(state.moment))
        seen.update([kind, in_step, at_moment])
        if _SIDE_FILES.search(state.damage):
            ranks.append((seen[kind], seen[kind], seen[kind]))
        else:
            ranks.append((seen[at_moment], seen[in_step], seen[kind]))
    order = sorted(range(len(shuffled)), key=lambda index: ranks[index])
    return [shuffled[index] for index in order]
