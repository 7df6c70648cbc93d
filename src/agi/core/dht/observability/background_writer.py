"""Writes to a file descriptor from a background thread, so that blocked or failing output cannot affect a node.

A full disk, a slow or closed pipe, or a terminal paused with Ctrl-S never reaches the event loop.
"""

from __future__ import annotations

import atexit
import io
import os
import threading
from collections.abc import Callable
from queue import SimpleQueue

from agi.core.dht import system
from agi.core.dht.observability.log_rotation import MovedFile

TEXTS_MAX = 4096
"""The maximum number of texts, such as log lines, waiting to be written. Further ones are dropped until there is
room."""
BATCH = 256
GATHER_S = 0.01
"""How long the thread lets writes accumulate after each batch. Waking it costs the event loop more than queueing a
write."""
RETRY_S = 0.5
FLUSH_S = 1.0
"""How long process exit waits for queued output."""


class Writer:
    """Writes to a file descriptor from a background thread. `put` queues the bytes, is thread-safe, and never blocks or
    raises.

    Args:
        descriptor: the output. The writer duplicates it, because the number may later be reused for another file.
        on_dropped: formats the notice that reports how many writes were dropped because the queue was full.
    """

    def __init__(self, descriptor: int, on_dropped: Callable[[int], bytes] | None = None) -> None:
        self.dropped = 0
        """The number of writes dropped because the queue was full."""
        self._reported = 0
        self._descriptor = os.dup(descriptor)
        self.file = MovedFile(self._descriptor)
        self._on_dropped = on_dropped
        self._begin()
        system.at_fork(after_in_child=self._begin)
        atexit.register(self.flush)

    def _begin(self) -> None:
        """Resets the writer to an empty queue without a thread. It also runs in a forked child, so that only the parent
        writes what was queued before the fork."""
        # SimpleQueue.put is reentrant, which matters if the garbage collector runs code that logs.
        self._texts: SimpleQueue[bytes | threading.Event] = SimpleQueue()
        self._thread: threading.Thread | None = None
        self._starting = threading.Lock()

    def put(self, text: bytes) -> None:
        if self._texts.qsize() >= TEXTS_MAX:
            self.dropped += 1
            return
        self._texts.put(text)
        if self._thread is None:
            self._start()

    def flush(self, timeout_s: float = FLUSH_S) -> bool:
        """Waits up to `timeout_s` for all queued output to be written, and returns whether it was."""
        if self._thread is None:
            return self._texts.empty()
        written = threading.Event()
        self._texts.put(written)
        return written.wait(timeout_s)

    def redirect(self, descriptor: int, bytes_max: int = 0) -> None:
        """Flushes the queued output, and sends later output to another file, limited to `bytes_max` (0: no limit)."""
        self.flush()
        os.dup2(descriptor, self._descriptor, inheritable=False)
        self.file = MovedFile(self._descriptor, bytes_max)

    def _start(self) -> None:
        if not self._starting.acquire(blocking=False):
            return  # Another call is starting the thread.
        try:
            thread = threading.Thread(target=self._run, args=(self._texts,), name="log writer", daemon=True)
            thread.start()
            self._thread = thread
        except RuntimeError:  # No thread can be started now. The next write retries.
            self._starting.release()

    def _run(self, texts: SimpleQueue[bytes | threading.Event]) -> None:
        while True:
            taken = [texts.get()]
            while len(taken) < BATCH and not texts.empty():  # This thread is the only consumer.
                taken.append(texts.get())
            self._write(b"".join(each for each in taken if isinstance(each, bytes)))
            if self._on_dropped is not None and self.dropped > self._reported and texts.empty():
                count = self.dropped - self._reported
                self._reported += count
                self._write(self._on_dropped(count))
            for each in taken:
                if isinstance(each, threading.Event):
                    each.set()
            if texts.empty():
                _sleep(GATHER_S)

    def _write(self, text: bytes) -> None:
        """Writes everything, retrying for as long as it takes."""
        self.file.follow()
        left = memoryview(text)
        while left:
            try:
                count = os.write(self._descriptor, left)
            except OSError:  # The disk is full, or the reader is gone or slow. This may be temporary.
                count = 0
                _sleep(RETRY_S)
                self.file.follow()  # A deleted log takes up space until it is closed.
            left = left[count:]
            self.file.trim(count)


def _sleep(seconds: float) -> None:
    """Sleeps in the writer's thread."""
    threading.Event().wait(seconds)


class TextStream(io.TextIOBase):
    """A `sys.stderr` replacement that sends tracebacks, warnings and other output to a `Writer`."""

    encoding = "utf-8"
    errors = "backslashreplace"

    def __init__(self, writer: Writer, descriptor: int) -> None:
        self._writer = writer
        self._descriptor = descriptor

    def write(self, text: str) -> int:
        self._writer.put(text.encode(self.encoding, self.errors))
        return len(text)

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self._descriptor

    def isatty(self) -> bool:
        return os.isatty(self._descriptor)
