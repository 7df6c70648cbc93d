"""The interface to a store's checkpoints: named copies of its contents, each one node's part of a snapshot."""

from __future__ import annotations

import abc
from contextlib import AbstractAsyncContextManager

from agi.core.dht.errors import InvalidRequest


class Checkpoints(abc.ABC):
    """The checkpoints of one store. A new checkpoint is temporary until `keep`. Any method may raise StorageError."""

    @abc.abstractmethod
    async def create(self, name: str, barrier: AbstractAsyncContextManager[None]) -> None:
        """Creates a checkpoint. The slow preparations come first, and `barrier` encloses only the step that fixes its
        contents."""

    @abc.abstractmethod
    async def keep(self, name: str, label: bytes) -> str:
        """Makes a checkpoint permanent, and returns its location."""

    @abc.abstractmethod
    async def delete(self, name: str) -> None:
        """Deletes a checkpoint, if it exists."""

    @abc.abstractmethod
    async def labels(self) -> dict[str, bytes | None]:
        """Returns each checkpoint's label by name, or None for a temporary checkpoint."""

    async def files(self, name: str) -> dict[str, int]:
        """Returns the size of each file of a checkpoint."""
        raise InvalidRequest("this store's checkpoints have no files")

    async def checksum(self, name: str, file: str) -> str:
        """Returns a file's `file_checksum`."""
        raise InvalidRequest("this store's checkpoints have no files")

    def forget_checksums(self) -> None:  # noqa: B027  # optional
        """Makes `checksum` read the files again, because one of them may have changed."""

    async def read(self, name: str, file: str, offset: int, size: int) -> bytes:
        """Returns part of a file, which is shorter at its end."""
        raise InvalidRequest("this store's checkpoints have no files")
