"""The event loop of the blocking methods. fsspec stops its own at exit, before the handlers that were registered
earlier have run."""

from __future__ import annotations

import asyncio
import os
import threading

_by_process: dict[int, asyncio.AbstractEventLoop] = {}


def blocking_loop() -> asyncio.AbstractEventLoop:
    """Returns this process's loop, which runs in a daemon thread."""
    pid = os.getpid()
    if pid not in _by_process:
        loop = asyncio.SelectorEventLoop()  # uvloop could crash the interpreter by outliving it.
        threading.Thread(target=loop.run_forever, name="dht-files", daemon=True).start()
        _by_process[pid] = loop  # Only now, because the start may fail. A race merely leaves an idle thread.
    return _by_process[pid]
