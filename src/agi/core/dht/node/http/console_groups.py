"""The console's table of a queue's groups."""

from __future__ import annotations

from dataclasses import asdict
from typing import Any

from agi.core.dht.node.http.console_viewer import Viewer


async def list_groups(viewer: Viewer) -> dict[str, Any]:
    """Returns the groups of `Queue.status`, and how many jobs are in none of them."""
    status = (await viewer.source.lanes(viewer.readable_queue()).survey(_uncounted, _uncounted)).status
    groups = status.groups.values()
    return {
        "groups": [{"name": name, **asdict(group)} for name, group in status.groups.items()],
        "other_jobs": status.waiting + len(status.running) - sum(each.waiting + each.running for each in groups),
        "unchecked": status.unchecked,
    }


async def _uncounted(*_: object) -> int:
    """Saves the scans for delayed, dead and blocked jobs, which count in no group."""
    return 0
