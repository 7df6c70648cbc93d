"""Writes a download to a local path only once it is complete, because fsspec's caches trust any file that they find."""

from __future__ import annotations

import contextlib
import os
import secrets
import shutil
import stat
import tempfile
from pathlib import Path
from typing import IO


class Download:
    """A temporary file for the content of a local path. A device or pipe is written directly.

    All methods block, and raise OSError.
    """

    file: IO[bytes]

    def __init__(self) -> None:
        self._draft: Path | None = None
        self._is_open = self._is_closed = False

    def open(self, path: str | os.PathLike[str]) -> None:
        """Creates the temporary file. A caller that is cancelled meanwhile may call `close` from another thread."""
        self._target = Path(os.path.realpath(path))
        self._is_stream = Path(path).exists() and not Path(path).is_file()
        self.file = self._open(Path(path))
        self._is_open = True
        if self._is_closed:
            self.close()

    def _open(self, path: Path) -> IO[bytes]:
        if self._is_stream:
            return path.open("wb")
        draft = self._target.with_name(f".agi-dht-{secrets.token_hex(8)}")
        try:
            file = draft.open("x+b")
        except OSError as error:
            if self._target.exists():  # It may be writable although its directory is not.
                return tempfile.TemporaryFile()
            error.filename = str(self._target)
            raise
        self._draft = draft
        return file

    def finish(self) -> None:
        """Puts the content in place, by an atomic rename if that is possible and loses nothing."""
        if self._is_stream:
            self.file.close()
        elif self._draft is None:
            self._overwrite(self.file)
        else:
            self.file.close()
            if not self._rename(self._draft):
                with self._draft.open("rb") as content:
                    self._overwrite(content)

    def _rename(self, draft: Path) -> bool:
        """Renames the temporary file to the target.

        Returns False if the existing target has to be overwritten instead.
        """
        try:
            old = self._target.stat()
        except FileNotFoundError:
            old = None
        try:
            if old is not None:
                if _must_overwrite(old, draft.stat()) or not os.access(self._target, os.W_OK):
                    return False
                draft.chmod(stat.S_IMODE(old.st_mode))
            draft.replace(self._target)
        except OSError:
            if not self._target.is_file():  # A mount point cannot be replaced, nor can an open file on Windows.
                raise
            return False
        return True

    def _overwrite(self, content: IO[bytes]) -> None:
        """Copies the content into the existing target file. The file is truncated only afterwards, so that its readers
        notice nothing if the content is unchanged."""
        content.seek(0)
        with self._target.open("r+b") as target:
            shutil.copyfileobj(content, target)
            target.truncate()

    def close(self) -> None:
        """Deletes the temporary file."""
        self._is_closed = True
        if not self._is_open:
            return
        with contextlib.suppress(OSError):  # Its content is no longer needed.
            self.file.close()
        if self._draft is not None:
            self._draft.unlink(missing_ok=True)


def _must_overwrite(old: os.stat_result, new: os.stat_result) -> bool:
    """Returns whether an existing file must be overwritten in place rather than replaced. It must if it would lose its
    owner or hard links, or may be a temporary file whose creator reads the download through an open descriptor."""
    if not old.st_size or old.st_nlink > 1 or (old.st_uid, old.st_gid) != (new.st_uid, new.st_gid):
        return True
    for entry in Path("/dev/fd").glob("*"):
        with contextlib.suppress(OSError):
            if os.path.samestat(os.fstat(int(entry.name)), old):
                os.write(int(entry.name), b"")  # This fails if the file is open only for reading.
                return True
    return False
