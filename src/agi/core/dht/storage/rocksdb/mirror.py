"""Lets rocksdict open a database without writing to its directory.

rocksdict rewrites `rocksdict-config.json` on every open, even a read-only one. It is therefore given a temporary
directory with a copy of the MANIFEST, and options that locate the tables and logs in the real directory. The copy is
needed only while the database opens.
"""

from __future__ import annotations

import contextlib
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

from agi.core.dht import system
from agi.core.dht.storage.files import open_shared
from agi.core.dht.storage.rocksdb.library import DBPath, Options
from agi.core.dht.storage.rocksdb.manifest import manifest_of


@contextlib.contextmanager
def mirrored(directory: Path, options: Options) -> Iterator[str]:
    """Yields the path at which to open the database with `options`. Raises OSError."""
    options.set_db_paths([DBPath(str(directory.resolve()), 1 << 62)])
    options.set_wal_dir(str(directory.resolve()))
    with tempfile.TemporaryDirectory(prefix="agi-dht-", dir=system.scratch_parent()) as mirror:
        manifest = manifest_of(directory)
        with open_shared(manifest) as source, Path(mirror, manifest.name).open("wb") as copy:
            shutil.copyfileobj(source, copy)
        Path(mirror, "CURRENT").write_bytes(f"{manifest.name}\n".encode())
        yield mirror
