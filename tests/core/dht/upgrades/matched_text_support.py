"""Runs a program with an earlier release."""

from __future__ import annotations

from typing import Any

from upgrades.unpacked import package
from upgrades.upgrade_support import run_python


async def run_released(program: str, *arguments: str) -> Any:
    """Runs a program with version 0.7.1, and returns the JSON that it prints."""
    return await run_python(package("0.7.1"), program, *arguments)
