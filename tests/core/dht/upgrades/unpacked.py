"""Unpacks the files that stand for released versions: the sources, `packages.tar.xz`, and the data of each,
`VERSION/data.tar.xz`, `VERSION/programs.tar.xz`, `VERSION/features.tar.xz` and `VERSION/backup.tar.xz`."""

from __future__ import annotations

import atexit
import functools
import shutil
import tarfile
import tempfile
from pathlib import Path

HERE = Path(__file__).parent
VERSIONS = ("0.1.0", "0.4.0", "0.6.1", "0.7.1")
"""Applications and data from these versions must keep working. The versions in between were never deployed."""
ROLLING = ("0.7.1", "0.8.0", "0.9.1", "0.12.1", "0.13.0", "0.14.0", "0.15.0")
"""Nodes of these versions can serve in one cluster with current ones."""
IN_GIT = ("0.9.1", "0.12.1", "0.13.0", "0.14.0", "0.15.0")
"""The sources of these versions come from git."""


@functools.cache
def package(version: str) -> Path:
    """Returns the path from which to import a version. Tests share it, so that its sources are compiled only once."""
    folder = Path(tempfile.mkdtemp())
    atexit.register(shutil.rmtree, folder)
    if version in IN_GIT:
        from lab.releases import export  # The checkout of 0.8.0, whose tests use this file, does not have it.

        export(version, folder / version, "src")
        return folder / version / "src"
    _unpack(HERE / "packages.tar.xz", folder, f"{version}/")
    return folder / version


def data(version: str, folder: Path) -> Path:
    """Unpacks a version's data directories and `expected.json` into this directory, and returns it."""
    _unpack(HERE / version / "data.tar.xz", folder)
    return folder


def programs(version: str, folder: Path) -> Path:
    """Unpacks the data directory of a node that integrations and Redis clients used. Returns its parent."""
    _unpack(HERE / version / "programs.tar.xz", folder)
    return folder


def features(version: str, folder: Path) -> Path:
    """Unpacks a version's output of `write_features.py` into this directory, and returns it."""
    _unpack(HERE / version / "features.tar.xz", folder)
    return folder


def backup(version: str, folder: Path) -> Path:
    """Unpacks a version's output of `write_backup.py` into this directory, and returns it."""
    _unpack(HERE / version / "backup.tar.xz", folder)
    return folder


def _unpack(path: Path, folder: Path, beginning: str = "") -> None:
    with tarfile.open(path) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # Python 3.11.3 and older do not have it.
        archive.extractall(folder, [member for member in archive if member.name.startswith(beginning)])
