"""Unpacks the data that earlier versions stored, `VERSION/KIND.tar.xz`, and the sources of the last release."""

from __future__ import annotations

import atexit
import functools
import shutil
import tarfile
import tempfile
from pathlib import Path

from lab.releases import export

HERE = Path(__file__).parent


@functools.cache
def package(version: str) -> Path:
    """Returns the path from which to import a release. Tests share it, so that its sources are compiled only once."""
    folder = Path(tempfile.mkdtemp())
    atexit.register(shutil.rmtree, folder)
    export(version, folder / version, "src")
    return folder / version / "src"


def versions_with(kind: str) -> list[str]:
    """Returns the versions that have an archive of this kind, oldest first."""
    versions = [path.parent.name for path in HERE.glob(f"*/{kind}.tar.xz")]
    assert versions, f"no version has {kind}.tar.xz"
    return sorted(versions, key=lambda version: [int(number) for number in version.split(".")])


def unpack(kind: str, version: str, folder: Path) -> Path:
    """Unpacks a version's archive into this directory, and returns it. `write_KIND.py` describes the archive."""
    with tarfile.open(HERE / version / f"{kind}.tar.xz") as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # Python 3.11.3 and older do not have it.
        archive.extractall(folder)
    return folder
