"""Takes the files of earlier releases from git, for the tests and benchmarks that compare them with today's code."""

from __future__ import annotations

import io
import subprocess
import tarfile
from pathlib import Path

RELEASES = {
    "0.8.0": "c7702137",
    "0.9.1": "10345225",
    "0.10.3": "c44cf5aa",
    "0.11.0": "3ca7efc6",
    "0.11.1": "7be59449",
    "0.12.1": "1d7f4a53",
    "0.13.0": "858482a4",
    "0.14.0": "38db81e7",
    "0.15.0": "83c7038f",
    "0.16.0": "1196721b",
}
"""The commit of each release, oldest first."""
ROOT = Path(__file__).parents[1]
GIT_TIMEOUT_S = 120.0


def export(release: str, folder: Path, *paths: str) -> None:
    """Writes a release's files, or those below `paths`, into a directory. Exits if the clone lacks its commit."""
    commit = RELEASES[release]
    archive = subprocess.run(["git", "archive", commit, *paths], cwd=ROOT, capture_output=True, timeout=GIT_TIMEOUT_S)
    if archive.returncode:
        raise SystemExit(
            f"the clone must have commit {commit} (try `git fetch --unshallow`): {archive.stderr.decode()}"
        )
    with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as files:
        files.extraction_filter = getattr(tarfile, "data_filter", None)  # Python 3.11.3 and older do not have it.
        files.extractall(folder)
