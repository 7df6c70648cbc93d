"""Reads the deletions from an audit log."""

from __future__ import annotations

import json
from pathlib import Path


def deleted(folder: Path) -> set[str]:
    entries = [json.loads(line) for log in folder.glob("*/audit-*.log") for line in log.read_text().splitlines()]
    return {key for entry in entries if entry["what"] == "delete" for key in entry["keys"]}
