"""Lets rocksdict open a database without writing to its directory.

rocksdict rewrites `rocksdict-config.json` on every open, even a read-only one. It is therefore given a temporary
directory with a copy of the MANIFEST, and options that locate the tables and logs in the real directory. The copy is
needed only while the database opens.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

from agi.core.dht import system
from agi.core.dht.storage.files import open_shared
from agi.core.dht.storage.rocksdb.library import DBPath, Options
from agi.core.dht.storage.rocksdb.manifest import manifest_of
from agi.core.dht.storage.rocksdb.torn_tail import Tear
from agi.core.dht.storage.rocksdb.wal_check import wal_files


@contextlib.contextmanager
def mirrored(directory: Path, options: Options, tears: Sequence[Tear] = ()) -> Iterator[str]:
    """Yields the path at which to open the database with `options`, as it would be after cutting `tears`. Raises
    OSError."""
    options.set_db_paths([DBPath(str(directory.resolve()), 1 << 62)])
    options.set_wal_dir(str(directory.resolve()))
    with tempfile.TemporaryDirectory(prefix="agi-dht-", dir=system.scratch_parent()) as mirror:
        manifest = manifest_of(directory)
        with open_shared(manifest) as source, Path(mirror, manifest.name).open("wb") as copy:
            shutil.copyfileobj(source, copy)
        Path(mirror, "CURRENT").write_bytes(f"{manifest.name}\n".encode())
        if tears:
            options.set_wal_dir(mirror)
            for log in wal_files(directory):
                shutil.copyfile(log, Path(mirror, log.name))
            for path, offset in tears:
                os.truncate(Path(mirror, path.name), offset)
        yield mirror
