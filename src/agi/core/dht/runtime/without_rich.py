"""Imports structlog without `rich`, which it would load for coloured tracebacks. A node prints none, and starts 10%
faster without those 52 modules."""

import sys


def import_structlog_without_rich() -> None:
    """Only a process of our own may call this, because structlog then ignores `rich` for good."""
    if "rich" in sys.modules:
        return
    sys.modules["rich"] = None  # type: ignore[assignment]  # Makes `import rich` fail.
    try:
        import structlog  # noqa: F401  # It checks for rich only at import time.
    finally:
        del sys.modules["rich"]
