"""Counts the bytecodes that a process runs for requests. `bench.bytecodes` puts this directory on PYTHONPATH.

Counting slows everything down, so it leaves out work that depends on time. The process listens on a Unix socket that
is named after its id. A connection that sends 1 starts the count, and one that sends 0 ends it and receives the total.
"""

from __future__ import annotations

import os
import signal
import socket
import sys
import threading
from types import FrameType
from typing import Any

CALLBACKS = {"data_received", "resume_handling", "_flush", "_commit_next", "_depart", "_deliver", "depart", "synced"}
"""The functions with which a node's work on a request begins."""
ENTRY_POINTS = {"SyncThread._run", "SyncDHTClient.put", "SyncDHTClient.get"}
PERIODIC = {"_checked_engine", "pause_handling", "_peer_message", "_handle_hello", "request"}


class Probe:
    def __init__(self, folder: str) -> None:
        self._is_on = False
        self._total = 0
        self._tracer = self._count
        self._listener = socket.socket(socket.AF_UNIX)
        self._listener.bind(f"{folder}/{os.getpid()}")
        self._listener.listen()

    def start(self) -> None:
        threading.Thread(target=self._serve, daemon=True).start()
        threading.settrace(self._on_call)
        signal.signal(signal.SIGRTMAX, lambda *_: sys.settrace(self._on_call))

    def _count(self, frame: FrameType, event: str, argument: object) -> Any:
        if self._is_on and event == "opcode":
            self._total += 1
        return self._tracer

    def _on_call(self, frame: FrameType, event: str, argument: object) -> Any:
        code = frame.f_code
        has_counted_caller = frame.f_back is not None and frame.f_back.f_trace is self._tracer
        is_request_work = (code.co_name in CALLBACKS or has_counted_caller) and code.co_name not in PERIODIC
        frame.f_trace = None  # A coroutine that is resumed keeps its tracer otherwise.
        frame.f_trace_opcodes = True
        frame.f_trace_lines = False
        return self._tracer if (self._is_on and is_request_work) or code.co_qualname in ENTRY_POINTS else None

    def _serve(self) -> None:
        main_thread = threading.main_thread().ident
        assert main_thread is not None
        while True:
            link, _ = self._listener.accept()
            with link:
                self._is_on = link.recv(1) == b"1"
                if self._is_on:
                    self._total = 0
                    signal.pthread_kill(main_thread, signal.SIGRTMAX)  # A thread can only trace itself.
                link.sendall(b"%d" % self._total)


Probe(os.environ["BYTECODE_PROBES"]).start()
