"""The installed version of this package."""

from __future__ import annotations

from functools import cache


@cache
def program_version() -> str:
    # Imported lazily: clients rarely need it, and the import takes 10 ms.
    from importlib.metadata import PackageNotFoundError, version

    try:
        return version("agi-hpc")
    except PackageNotFoundError:  # Running from a source checkout.
        return "unknown"
