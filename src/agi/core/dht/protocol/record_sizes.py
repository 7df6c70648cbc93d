"""Estimates record size from recent reads.

The estimate rises immediately and decays slowly, because underestimating costs memory while overestimating only costs
time.

>>> sizes = RecordSizes()
>>> sizes.learn([b"x" * 200, None]); sizes.mean_bytes
100.0
>>> sizes.learn([b"x" * 900]); sizes.learn([b"x" * 100]); sizes.mean_bytes
850.0
"""

from __future__ import annotations

from collections.abc import Sequence

from agi.core.dht.protocol.formats.omitted_values import LARGE_RECORD_BYTES

SAMPLES = 8
"""How many records of each batch are sampled at most to estimate the average record size."""
FORGET = 1 / 16
"""How quickly the record size estimate falls: by this fraction of the difference for each smaller record."""


class RecordSizes:
    """A running estimate of record size.

    Attributes:
        mean_bytes: the expected size of a record, or 0 before the first sample.
    """

    def __init__(self) -> None:
        self.mean_bytes = 0.0

    @property
    def may_be_large(self) -> bool:
        return not 0 < self.mean_bytes < LARGE_RECORD_BYTES

    def learn(self, records: Sequence[bytes | None]) -> None:
        """Updates the estimate from a sample of the records that were read. An absent key has the size 0."""
        if len(records) == 1:
            mean: float = len(records[0] or b"")
            kept = 1 - FORGET
        elif records:
            sample = records[:: 1 + len(records) // SAMPLES]
            mean = sum(map(len, filter(None, sample))) / len(sample)
            kept = (1 - FORGET) ** len(records)
        else:
            return
        known = self.mean_bytes
        self.mean_bytes = mean if mean > known else mean + (known - mean) * kept
