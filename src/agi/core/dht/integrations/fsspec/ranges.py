"""Merges the nearby ranges of a file, because even a read of one byte fetches a whole chunk."""

from __future__ import annotations

from dataclasses import dataclass

from agi.core.dht.client.extension import CHUNK_BYTES
from agi.core.dht.parts.streaming import STEP_BYTES


@dataclass(slots=True)
class Span:
    """The bytes that one read fetches, and the indexes of the ranges within them."""

    start: int
    stop: int
    indexes: list[int]


def merge_ranges(ranges: list[range]) -> list[Span]:
    """Returns spans that cover the ranges that are not empty.

    A span has no gap that could hold a chunk, so merging fetches no further one. Only a span of a single range is
    longer than STEP_BYTES, which bounds the memory that a read needs beside its results.
    """
    spans: list[Span] = []
    for start, stop, index in sorted((each.start, each.stop, index) for index, each in enumerate(ranges) if each):
        last = spans[-1] if spans else None
        if last is not None and start - last.stop < CHUNK_BYTES and max(stop, last.stop) - last.start <= STEP_BYTES:
            last.stop = max(stop, last.stop)
            last.indexes.append(index)
        else:
            spans.append(Span(start, stop, [index]))
    return spans
