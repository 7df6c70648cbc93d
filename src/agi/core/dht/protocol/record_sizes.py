"""Estimates record size from recent reads.

The estimate rises immediately and decays slowly, because underestimating costs memory while overestimating only costs
time.

>>> sizes = RecordSizes()
>>> sizes.learn([b"x" * 100, None]); sizes.mean_bytes
100.0
>>> sizes.learn([b"x" * 900]); sizes.learn([b"x" * 100]); sizes.mean_bytes
850.0
"""

from __future__ import annotations

from collections.abc import Sequence

SAMPLES = 8
"""How many records of each batch are sampled at most to estimate the average record size."""
FORGET = 1 / 16
"""How quickly the record size estimate falls: by this fraction of the difference for each batch of smaller records."""


class RecordSizes:
    """A running estimate of record size.

    Attributes:
        mean_bytes: the expected size of a record, or 0 before the first sample.
    """

    def __init__(self) -> None:
        self.mean_bytes = 0.0

    def learn(self, records: Sequence[bytes | None]) -> None:
        """Updates the estimate from a sample of the records that were read. Absent keys are ignored."""
        if len(records) == 1:
            mean: float = len(records[0] or b"")
        else:
            found = list(filter(None, records[:: 1 + len(records) // SAMPLES]))
            mean = sum(map(len, found)) / len(found) if found else 0
        if mean:
            known = self.mean_bytes
            self.mean_bytes = mean if mean > known else known + (mean - known) * FORGET
