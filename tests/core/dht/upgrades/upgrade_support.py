"""Clusters and programs of two versions."""

from __future__ import annotations

from pathlib import Path

from end_to_end.process_harness import ONE_CLOCK

from agi.core.dht.local import LocalCluster


def _with(package: Path | None, command: list[str]) -> list[str]:
    """Returns the command with that package in place of today's."""
    return command if package is None else ["env", f"PYTHONPATH={package}", *command]


class Mixed(LocalCluster):
    """A cluster in which each node runs the package that `runs` has for it. None means today's."""

    def __init__(self, folder: Path, *runs: Path | None, repairs: bool = True) -> None:
        super().__init__(len(runs), folder, settings=ONE_CLOCK | ({} if repairs else {"repair.interval_ms": "0"}))
        self.runs = list(runs)

    def command(self, i: int) -> list[str]:
        return _with(self.runs[i], super().command(i))

    async def change(self, i: int, package: Path | None) -> None:
        """Stops a node as for an upgrade, and starts it with that package."""
        assert await self.stop_node(i) == 0
        self.runs[i] = package
        await self.start_node(i)
