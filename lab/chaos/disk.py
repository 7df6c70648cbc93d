"""Node disks that can be filled completely or lose power.

Disks are mounted in the run's own mount namespace, so they disappear with the run. The data directory is below the
mount point, so that the node can rename it. Without loop mounts a disk is a tmpfs, which can only be filled. With them
it is an ext4 image, which can also lose power.

`xfs_io -x -c shutdown` shuts such a file system down immediately. Without `-f` it flushes neither dirty pages nor the
in-memory part of the journal, so all unsynced data is lost. Remounting then replays the journal.

Each run first verifies that this works: it writes two files, syncs one, cuts the power, and must find only the synced
file (`obstacle`).
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import shutil
from collections.abc import Awaitable, Callable, Coroutine
from pathlib import Path
from typing import Any

from agi.core.dht.errors import DHTError
from lab.chaos.network import command

SMALL_MB = 256
"""Size of the small disk. A run's data fits, and so does the node's log, which may grow to 64 MiB."""
LARGE_MB = 2048
"""Size of the other disks. Their files are sparse, so they take only the space that is written."""
TRIAL_MB = 64
JOURNAL_MB = 16
BLOCKS_BYTES = (16 << 20, 1 << 20, 64 << 10, 4 << 10)
"""The ballast that fills a disk grows by blocks of these sizes, from coarse to fine."""
UNMOUNT_TRIES = 50
UNMOUNT_PAUSE_S = 0.1
"""The kernel closes the files of a killed process a little later, so an unmount is tried again after this pause."""
TOOLS = {"xfs_io": "xfsprogs", "mkfs.ext4": "e2fsprogs"}
"""The programs that a power loss needs, and the Debian package of each."""


async def open_platters(directory: Path) -> None:
    """Mounts the tmpfs that stores the ext4 images for the duration of the run.

    Keeping them in memory avoids the cost of a second file system underneath, and spares the machine's own disk.
    """
    await asyncio.to_thread(directory.mkdir, exist_ok=True)
    await command("mount", "-t", "tmpfs", "tmpfs", str(directory))


async def close_platters(directory: Path) -> None:
    await command("umount", "--lazy", str(directory))


class Disk:
    """One node's disk.

    Args:
        directory: the mount point; `open` makes it if it is absent.
        size_mb: its size.
        image: the file that holds the ext4. With None the disk is a tmpfs, which cannot lose power.
    """

    def __init__(self, directory: Path, size_mb: int, image: Path | None) -> None:
        self.folder = directory
        self.full = False
        self.freed_s = float("-inf")
        """When `free` last emptied it, by the loop's clock."""
        self._size_mb = size_mb
        self._image = image
        self._ballast = directory / "ballast"
        self._busy = asyncio.Lock()
        self._mounted = False

    async def open(self) -> None:
        self.folder.mkdir(exist_ok=True)
        if self._image is not None:
            with self._image.open("wb") as file:
                file.truncate(self._size_mb << 20)
            await command("mkfs.ext4", "-q", "-F", "-m", "0", "-J", f"size={JOURNAL_MB}", str(self._image))
        await _uncancellable(self._mount())

    async def close(self) -> None:
        """Removes the disk. A file system that is still in use disappears when its last user exits."""
        if self._mounted:
            await command("umount", "--lazy", str(self.folder))
            self._mounted = False
        if self._image is not None:
            self._image.unlink(missing_ok=True)

    async def fill(self) -> None:
        async with self._busy:
            self.full = True
            await asyncio.to_thread(self._fill)

    async def free(self) -> None:
        async with self._busy:
            await asyncio.to_thread(self._unload)
            self.full = False
            self.freed_s = asyncio.get_running_loop().time()

    def was_full_since(self, then_s: float) -> bool:
        """Whether it was full at any time since then, by the loop's clock."""
        return self.full or self.freed_s >= then_s

    async def lose_power(self, end: Callable[[], Awaitable[None]]) -> None:
        """Cuts the power, which loses all unsynced data.

        `end` must then kill the processes with open files on the disk. Returns once the file system is remounted.
        Raises DHTError if that fails.
        """
        assert self._image is not None, "a tmpfs cannot lose power"

        async def lose() -> None:
            await command("xfs_io", "-x", "-c", "shutdown", str(self.folder))
            await end()
            await self._unmount()
            await self._mount()

        async with self._busy:
            await _uncancellable(lose())

    async def _mount(self) -> None:
        if self._image is None:
            await command("mount", "-t", "tmpfs", "-o", f"size={self._size_mb}m", "tmpfs", str(self.folder))
        else:
            await command("mount", "-o", "loop,discard", str(self._image), str(self.folder))
        self._mounted = True

    async def _unmount(self) -> None:
        for left in reversed(range(UNMOUNT_TRIES)):
            try:
                await command("umount", str(self.folder))
            except DHTError as error:
                if not left or "busy" not in error.message:
                    raise
                await asyncio.sleep(UNMOUNT_PAUSE_S)
            else:
                self._mounted = False
                return

    def _fill(self) -> None:
        file = os.open(self._ballast, os.O_RDWR | os.O_CREAT, 0o600)
        try:
            size = os.fstat(file).st_size
            for block in BLOCKS_BYTES:
                with contextlib.suppress(_NoBlock):
                    while size < 2 * self._size_mb << 20:
                        size += _grow(file, size, block)
        finally:
            os.close(file)

    def _unload(self) -> None:
        """Removes the ballast durably, so that a power loss cannot bring it back."""
        self._ballast.unlink(missing_ok=True)
        file = os.open(self.folder, os.O_RDONLY)
        try:
            os.fsync(file)
        finally:
            os.close(file)


async def _uncancellable(steps: Coroutine[Any, Any, None]) -> None:
    """Finishes the steps even if the caller is cancelled, so that no disk stays half mounted."""
    task = asyncio.create_task(steps)
    try:
        await asyncio.shield(task)
    except asyncio.CancelledError:
        await asyncio.wait([task])
        raise


class _NoBlock(Exception):
    """There is no space for another block of this size."""


def _grow(file: int, size: int, block: int) -> int:
    try:
        os.posix_fallocate(file, size, block)
    except OSError as error:
        if error.errno != errno.ENOSPC:
            raise
        raise _NoBlock from error
    return block


async def obstacle(directory: Path) -> str:
    """Returns why power loss cannot be injected here, or "" if it can. Call it inside the run's namespaces."""
    absent = [tool for tool in TOOLS if shutil.which(tool) is None]
    if absent:
        packages = " ".join(sorted({TOOLS[tool] for tool in absent}))
        return f"{', '.join(absent)} not found (apt-get install {packages})"
    disk = Disk(directory / "trial", TRIAL_MB, directory / "trial.ext4")
    synced = disk.folder / "synced"
    written = disk.folder / "written"

    async def no_processes() -> None:
        """The test disk has no processes to kill."""

    try:
        await disk.open()
        with synced.open("wb") as file:
            file.write(b"x")
            file.flush()
            os.fsync(file.fileno())
        written.write_bytes(b"x")
        await disk.lose_power(no_processes)
        kept = [path.name for path in (synced, written) if path.exists()]
    except DHTError as error:
        return f"no ext4 can be mounted from a file and shut down here: {error.message}"
    finally:
        await disk.close()
    if kept != ["synced"]:
        return f"a power loss must leave only the synced one of two files, but leaves {', '.join(kept) or 'none'}"
    return ""
