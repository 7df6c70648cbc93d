"""Takes the files of the last release from git, for the tests and benchmarks that compare it with today's code."""

from __future__ import annotations

import io
import subprocess
import tarfile
from pathlib import Path

RELEASE = "0.18.0"
"""The last release, whose programs keep working and whose nodes can serve beside today's."""
COMMITS = {RELEASE: "c00489d3", "0.17.0": "9ba2dd46"}
ROOT = Path(__file__).parents[1]
GIT_TIMEOUT_S = 120.0


def export(release: str, folder: Path, *paths: str) -> None:
    """Writes a release's files, or those below `paths`, into a directory. Exits if the clone lacks its commit."""
    commit = COMMITS[release]
    archive = subprocess.run(["git", "archive", commit, *paths], cwd=ROOT, capture_output=True, timeout=GIT_TIMEOUT_S)
    if archive.returncode:
        raise SystemExit(
            f"the clone must have commit {commit} (try `git fetch --unshallow`): {archive.stderr.decode()}"
        )
    with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as files:
        files.extraction_filter = getattr(tarfile, "data_filter", None)  # Python 3.11.3 and older do not have it.
        files.extractall(folder)
