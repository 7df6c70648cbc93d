"""The storage interface on which uploads run. A client and a node each implement it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import AbstractAsyncContextManager
from typing import Protocol

from agi.core.dht.types import Consistency


class UploadStore(Protocol):
    """The requests of an upload. Each has a timeout of its own, and reads see every acknowledged write."""

    @property
    def is_open(self) -> bool:
        """Whether the store still makes requests."""

    def version_ms(self) -> int:
        """Returns the nodes' time."""

    def transfer(self, size: int) -> AbstractAsyncContextManager[None]:
        """Waits until flow control admits `size` more bytes of chunks, and reserves them for the block."""

    async def put(self, items: dict[str, bytes], ttl_s: float | None, level: Consistency) -> Mapping[str, int]:
        """Stores values, and returns their versions. It retries even after an unknown outcome."""

    async def put_if_version(self, key: str, value: bytes, version: int) -> int:
        """Stores a value under consensus, and returns its version. Raises VersionConflict."""

    async def version_of(self, key: str) -> int:
        """Returns a key's version, or 0 if it is absent."""

    async def delete(self, keys: Iterable[str]) -> None:
        """Deletes keys, of which there may be none."""
