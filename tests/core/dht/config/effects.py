"""The registry of tests that demonstrate each setting's effect, and their helpers."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

from agi.core.dht.config import Config
from agi.core.dht.errors import from_wire
from agi.core.dht.node.lifecycle.process import _store
from agi.core.dht.protocol.wire.messages import Get, Message, Put, ReplicaReadReply
from agi.core.dht.storage.base import RecordStore
from agi.core.dht.types import Consistency

ONE = Consistency.ONE
QUORUM = Consistency.QUORUM
ALL = Consistency.ALL
KEYS = [f"k{i}" for i in range(200)]

Test = TypeVar("Test", bound=Callable[..., Any])
TESTS: dict[str, Callable[..., Any]] = {}


def effect_of(key: str) -> Callable[[Test], Test]:
    """Marks the test that shows the effect of a setting."""

    def mark(test: Test) -> Test:
        assert TESTS.setdefault(f"dht.{key}", test) is test, f"two tests of {key}"
        return test

    return mark


def put(number: int, key: str = "k", value: bytes = b"v", level: int = QUORUM, timeout_ms: int = 5000) -> Put:
    return Put(number, level, timeout_ms, [key.encode()], [value])


def get(number: int, key: str = "k", level: int = QUORUM) -> Get:
    return Get(number, level, 5000, [key.encode()])


def failure(reply: Any) -> Exception | None:
    """The error in a reply about one key."""
    wire = reply.error or (reply.errors[0][1] if reply.errors else None)
    return None if wire is None else from_wire(*wire)


def is_whole(status: dict[str, Any]) -> bool:
    """Whether that node is connected to all others."""
    return bool(status["peers"]) and all(peer["connected"] for peer in status["peers"].values())


def slow_replies(delay_s: float) -> Callable[[str, str, Message], tuple[float, ...] | None]:
    return lambda src, dst, message: (delay_s,) if isinstance(message, ReplicaReadReply) else None


def store_of_config(config: Config, folder: Path = Path("unused")) -> RecordStore:
    """The store of a node with this configuration."""
    return _store(config, folder, "n0")
