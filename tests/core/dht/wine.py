"""Skips tests that Wine cannot run, although Windows can."""

from __future__ import annotations

import ctypes
import sys

import pytest

UNDER_WINE = sys.platform == "win32" and hasattr(ctypes.WinDLL("ntdll"), "wine_get_version")


def not_under_wine(reason: str) -> pytest.MarkDecorator:
    return pytest.mark.skipif(UNDER_WINE, reason=reason)


large_grpc_messages = not_under_wine("Wine sends only a part of a large buffer, which makes gRPC abort")
