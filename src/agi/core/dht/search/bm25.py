"""BM25 scores, from weights that the coordinator computes once, so that every node gives an item the same one (M14)."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from agi.core.dht.errors import InvalidRequest
from agi.core.dht.search.analysis import FREQUENCY_MAX, GROUP_MAX, GROUP_SHIFT, HASH_SHIFT, WEAK
from agi.core.dht.search.columns import Array

K1 = 1.2
B = 0.75
WEAK_WEIGHT = 0.2
"""With it, a word in a text of five times the mean length still outranks a weak term in the shortest."""
LOW_BITS = np.uint64((1 << HASH_SHIFT) - 1)
FREQUENCY = np.uint64(FREQUENCY_MAX)
_HEAD = struct.Struct("<dd")


class Matches(NamedTuple):
    """One entry for each row and query term that it has. A row's entries are in the order of the terms, so that their
    sum rounds alike everywhere."""

    rows: Array
    terms: Array
    frequencies: Array


class KeywordQuery(NamedTuple):
    """All that a score depends on, apart from the item.

    Attributes:
        terms: the hashes of the query's terms, ascending.
        ceiling: an upper bound on the BM25 scores, which scales them for a hybrid search.
        share: the weight of the keywords in a hybrid search.
        words: a number for each term that the spellings of one word share, if the query has any.
    """

    terms: Array
    idf: Array
    mean_length: float
    ceiling: float
    share: float
    words: Array | None

    @classmethod
    def of(cls, terms: bytes, weights: bytes, share: float) -> KeywordQuery:
        """Decodes the fields of a request. Raises InvalidRequest."""
        if len(weights) == _HEAD.size + len(terms) // 2:
            mean_length, ceiling = _HEAD.unpack_from(weights)
            idf = np.frombuffer(weights, "<f4", offset=_HEAD.size)
            if all(1e-12 < number < 1e12 for number in (mean_length, ceiling, idf.min(initial=1), idf.max(initial=1))):
                return cls(hashes_of(terms), idf.astype(float), mean_length, ceiling, share, _words_of(terms))
        raise InvalidRequest("`after` must be a hit of the same search's previous page; got one of another text")

    def scores(self, found: Matches, lengths: Array) -> Array:
        """Returns the score of each of the rows with these lengths, which is 0 without a match."""
        damping = K1 * (1 - B) + K1 * B / self.mean_length * lengths[found.rows]
        frequencies = np.maximum(found.frequencies, 1)
        rows = found.rows
        parts = self.idf[found.terms] * (K1 + 1) * frequencies / (frequencies + damping)
        if self.words is not None:
            pairs, parts = _best_of_each(rows.astype(np.int64) << 32 | self.words[found.terms], parts)
            rows = pairs >> 32
        return np.bincount(rows, parts, len(lengths))

    def scores_of(self, texts: Sequence[bytes]) -> Array:
        """Returns the scores of items, given their encoded terms."""
        lengths = np.array([*map(length_of, texts)], np.uint32)
        return self.scores(find_directly(self.terms, np.arange(len(texts)), texts), lengths)

    def final(self, scores: Array, cosines: Array | None) -> Array:
        """Returns the scores that a search reports. A hybrid one depends on no other item, so paging is exact."""
        if cosines is not None:
            scores = self.share / self.ceiling * scores + (1 - self.share) * cosines.astype(float)
        return scores.astype(np.float32)


def hashes_of(terms: bytes) -> Array:
    """Raises InvalidRequest unless these are the encoded terms of a query."""
    hashes: Array = np.frombuffer(terms, "<u8", len(terms) // 8) & ~LOW_BITS
    if len(terms) % 8 or (hashes[1:] <= hashes[:-1]).any():
        raise InvalidRequest("the terms of a query must be ascending numbers of 64 bits")
    return hashes


def _words_of(terms: bytes) -> Array | None:
    groups = np.frombuffer(terms, "<i8") >> GROUP_SHIFT & GROUP_MAX
    return np.where(groups, groups, GROUP_MAX + 1 + np.arange(len(groups))) if groups.any() else None


def _best_of_each(groups: Array, values: Array) -> tuple[Array, Array]:
    """Returns the distinct groups, ascending, and the highest value of each."""
    distinct, places = np.unique(groups, return_inverse=True)
    best = np.zeros(len(distinct))
    np.maximum.at(best, places, values)
    return distinct, best


def length_of(terms: bytes) -> int:
    return sum(terms[::8])


def weights_of(terms: bytes, totals: Sequence[bytes]) -> bytes:
    """Returns the encoded weights of a query. Each of the `totals` covers other items, and has their number, their
    total length, and the number of them with each term.

    Every weight is positive, so that an item is found even if the statistics lack it.
    """
    summed = np.sum([np.frombuffer(each, "<i8") for each in totals], axis=0)
    items = int(summed[0])
    length = int(summed[1])
    having = summed[2:]
    hashes = hashes_of(terms)
    is_weak = np.frombuffer(terms, np.uint8)[::8] == 0
    having_word = is_weak * having[hashes.searchsorted(hashes ^ np.uint64(WEAK)).clip(max=len(hashes) - 1)]
    counted = np.minimum(items, having + having_word)  # A weak term is never rarer than its word.
    idf = (np.log1p((items - counted + 0.5) / (counted + 0.5)) * np.where(is_weak, WEAK_WEIGHT, 1)).astype("<f4")
    reached = idf * ((having > 0) & (having_word == 0))  # No item has both a word and its weak term.
    if (words := _words_of(terms)) is not None:
        _, reached = _best_of_each(words, reached)
    ceiling = (K1 + 1) * float(reached.sum(dtype=float) or idf[~is_weak].sum(dtype=float) or 1)
    return _HEAD.pack(length / items if length else 1, ceiling) + bytes(idf)


def with_mean_length(weights: bytes, mean_length: float) -> bytes:
    return _HEAD.pack(mean_length, _HEAD.unpack_from(weights)[1]) + weights[_HEAD.size :]


def estimated_weights(terms: bytes, hits: Sequence[bytes], sample: Sequence[bytes], items: int) -> bytes:
    """Returns the encoded weights of a query, as if the texts in `hits` were its best hits among `items` items.

    Unless they are all of its hits, pass a `sample` of texts that does not depend on the query. Rare terms can crowd a
    common one out of the best hits, and it would then seem the rarest.
    """
    hashes = hashes_of(terms)

    def count(texts: Sequence[bytes]) -> Array:
        return np.bincount(find_directly(hashes, np.arange(len(texts)), texts).terms, minlength=len(hashes))

    having = count(hits)
    if sample:  # A term that neither has may still match, so it must count towards the ceiling.
        having = np.maximum(having, count(sample) * items // len(sample)).clip(min=1)
    length = items * sum(map(length_of, hits)) // len(hits)
    return weights_of(terms, [np.array([items, length, *having], "<i8").tobytes()])


def find_directly(terms: Array, rows: Array, texts: Sequence[bytes]) -> Matches:
    """Finds a query's terms among the encoded terms of these rows."""
    entries = np.frombuffer(b"".join(texts) if len(terms) else b"", "<u8")
    hashes = entries & ~LOW_BITS
    places = terms.searchsorted(hashes).clip(max=len(terms) - 1)
    found = np.flatnonzero(terms[places] == hashes)
    ends = np.cumsum(np.fromiter(map(len, texts), int, len(texts)) // 8)
    return Matches(rows[ends.searchsorted(found, "right")], places[found], (entries[found] & FREQUENCY).astype(float))
