"""Human-readable sizes and durations."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def size_text(count: int) -> str:
    """Formats a byte count.

    >>> size_text(999), size_text(1536), size_text(3 << 30)
    ('999 B', '1.5 KiB', '3.0 GiB')
    """
    if count < 1024:
        return f"{count} B"
    size = float(count)
    for unit in ("KiB", "MiB", "GiB", "TiB"):
        size /= 1024
        if size < 1024 or unit == "TiB":
            break
    return f"{size:.1f} {unit}"


def count_text(count: int, noun: str) -> str:
    """Formats a count with its noun.

    >>> count_text(1, "hint"), count_text(2, "hint")
    ('1 hint', '2 hints')
    """
    return f"{count} {noun}{'s' * (count != 1)}"


def span_text(seconds: float) -> str:
    """Formats a duration in seconds or minutes."""
    return f"{max(0.0, seconds):.0f} s" if seconds < 600 else f"{seconds / 60:.0f} min"


def left_text(seconds: float | None) -> str:
    """Formats an estimate of the remaining time, to be appended to a progress line.

    >>> left_text(42.3), left_text(None)
    (', about 42 s left', '')
    """
    return f", about {span_text(max(1.0, seconds))} left" if seconds else ""


def shows_progress(line: str) -> bool:
    """Whether a line says how much is done, or contains a `left_text`.

    >>> shows_progress(f"n1 has filled 3 of 9 token ranges{left_text(70)}"), shows_progress("n1 has left")
    (True, False)
    """
    return "% done" in line or " left" in line.partition(", about ")[2]


def rebuild_text(node: str, done: float, left_s: float | None = None) -> str:
    """Formats the progress of building Merkle trees.

    >>> rebuild_text("n2", 0.425, 42.3)
    'n2 is rebuilding its Merkle trees: 42% done, about 42 s left'
    """
    return f"{node} is rebuilding its Merkle trees: {done:.0%} done{left_text(left_s)}"


def repair_text(progress: Mapping[str, Any]) -> str:
    """Formats the progress of an anti-entropy exchange.

    >>> repair_text({"peer": "n2", "done": 0.425, "keys": 12000, "left_s": 42.3})
    'repair with n2 is 42% done, 12,000 keys copied, about 42 s left'
    """
    done = f"repair with {progress['peer']} is {progress['done']:.0%} done"
    return f"{done}, {progress['keys']:,} keys copied{left_text(progress['left_s'])}"
