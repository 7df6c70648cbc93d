"""What a turn measures, and the result of one measurement."""

from __future__ import annotations

from dataclasses import dataclass

import msgspec

FILL_BYTES_MAX = 16 << 20
"""Limits the values of one size together. Large values therefore have fewer keys."""


@dataclass(frozen=True, slots=True)
class Cell:
    """One combination of workload, value size and number of callers."""

    workload: str
    value_bytes: int
    callers: int

    @property
    def name(self) -> str:
        return f"{self.workload}/{self.value_bytes}/{self.callers}"


class Sample(msgspec.Struct, frozen=True):
    """The result of one measurement. Latencies are of calls. CPU and memory are of all servers together, and of the
    client."""

    ops_per_s: float
    operations: int
    p50_ms: float
    p99_ms: float
    server_cpu_us: float
    client_cpu_us: float
    server_rss_mib: float
    client_rss_mib: float
    errors: dict[str, int]

    @property
    def cpu_us(self) -> float:
        """CPU of all processes, per operation."""
        return self.server_cpu_us + self.client_cpu_us


@dataclass(frozen=True, slots=True)
class Plan:
    """The cells of a turn, and their size."""

    cells: tuple[Cell, ...]
    keys: int
    """Keys of each value size, within FILL_BYTES_MAX."""
    seconds: float

    def keys_of(self, value_bytes: int) -> int:
        return max(1, min(self.keys, FILL_BYTES_MAX // value_bytes))

    def names(self, value_bytes: int) -> list[str]:
        """Returns the names of the keys. They have dots because all peers allow these, even the two with a hierarchy of
        keys."""
        return [f"v{value_bytes}.{number:06d}" for number in range(self.keys_of(value_bytes))]
