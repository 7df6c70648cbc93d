"""Writes a download to a local path only once it is complete, because fsspec's caches trust any file that they find."""

from __future__ import annotations

import contextlib
import os
import secrets
import shutil
import tempfile
from pathlib import Path
from typing import IO


class Download:
    """A temporary file for the content of a local path. A device or pipe is written directly.

    All methods block, and raise OSError.
    """

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self._target = Path(os.path.realpath(path))
        self._draft: Path | None = None
        self._is_stream = Path(path).exists() and not Path(path).is_file()
        self.file = self._open(Path(path))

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
        """Puts the content in place. An existing file is overwritten, not replaced, because the caller may have it
        open, as with NamedTemporaryFile."""
        if self._is_stream:
            self.file.close()
        elif self._draft is None or self._target.exists():
            self.file.seek(0)
            with self._target.open("wb") as target:
                shutil.copyfileobj(self.file, target)
        else:
            self.file.close()
            self._draft.replace(self._target)

    def close(self) -> None:
        """Deletes the temporary file."""
        with contextlib.suppress(OSError):  # Its content is no longer needed.
            self.file.close()
        if self._draft is not None:
            self._draft.unlink(missing_ok=True)
