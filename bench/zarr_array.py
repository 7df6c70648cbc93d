"""CPU time and number of files for a Zarr array in local mode, beside a local directory. Linux only.

The CPU time is that of the client and the node. The node syncs each chunk to disk, and the directory does not.
"""

from __future__ import annotations

import argparse
import os
import tempfile
from pathlib import Path
from typing import Any

import numpy
import zarr
from bench.machine import provenance
from bench.usage import cpu_s

from agi.core.dht.integrations.fsspec import DHTFileSystem
from agi.core.dht.local_mode.lock_files import listener

CHUNK_FLOATS = 512


def measure(place: dict[str, Any], data: numpy.ndarray, node: int | None) -> str:
    pids = [pid for pid in (os.getpid(), node) if pid]
    began = cpu_s(*pids)
    zarr.create_array(**place, data=data, chunks=(1, CHUNK_FLOATS))
    written = cpu_s(*pids)
    back = zarr.open_array(**place, mode="r")[:]
    read = cpu_s(*pids)
    assert (back == data).all()
    return f"{written - began:.1f} | {read - written:.1f}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--chunks", type=int, default=10_000, help="the number of chunks, of 4 KiB each")
    data = numpy.random.default_rng(1).random((parser.parse_args().chunks, CHUNK_FLOATS))
    print(provenance(), flush=True)
    print(f"| {len(data):,} chunks | write, CPU s | read, CPU s | files and directories |\n|---|---|---|---|")
    for name in ("local mode", "local directory"):
        with tempfile.TemporaryDirectory() as top:
            if name == "local mode":
                fs = DHTFileSystem(top)
                costs = measure({"store": "dht://a", "storage_options": {"connect": top}}, data, listener(top))
                fs.disconnect()
            else:
                costs = measure({"store": top}, data, None)
            print(f"| {name} | {costs} | {sum(1 for _ in Path(top).rglob('*')):,} |")


if __name__ == "__main__":
    main()
