"""Measures file operations through fsspec: `dht://` in local mode beside s3fs on MinIO. Linux only.

    python -m bench files [--minio PROGRAM] [--rounds 3] [--scale 1]

Both servers run throughout, on this machine and on the same disk, with their default settings. They take turns in each
step, and the one that goes first alternates by round. A cell is the median over the rounds. CPU time is that of the
client and its server together. s3fs forgets its listings before each step, as a new process would. `--scale` multiplies
the number of files and their MiB, so comparing two scales shows which costs grow too fast.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import random
import statistics
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import fsspec
from bench import minio, pages
from bench.machine import provenance
from bench.peers.processes import cost

from agi.core.dht.integrations.fsspec import DHTFileSystem

MIB = 1 << 20
BLOCK = random.Random(1).randbytes(8 * MIB)
TENSOR_BYTES = 196_608, 1536, 65_536, 512, 262_144, 2048, 262_144, 512, 512, 512, 512, 512
TENSOR_HEADER_BYTES = 1500
HEAD = "operation", "local mode, ms", "MinIO, ms", "speedup", "local mode, CPU ms", "MinIO, CPU ms"


class Store(NamedTuple):
    fs: Any
    pids: tuple[int, ...]


class Step(NamedTuple):
    """A call with a file system, and what it must return. A step without a title only prepares the next ones."""

    title: str
    call: Callable[[Any], object]
    expected: int | None = None


def write(fs: Any, path: str, data: bytes, times: int = 1, mode: str = "wb") -> None:
    with fs.open(path, mode) as file:
        for _ in range(times):
            file.write(data)


def read(fs: Any, path: str, step: int = -1) -> int:
    with fs.open(path, "rb") as file:
        return sum(map(len, iter(lambda: file.read(step), b"")))


def move_tree(fs: Any, source: str, target: str) -> None:
    if fs.protocol == "dht":
        fs.mv(source, target, recursive=True)
    else:  # The `mv` of s3fs 2026.9 fails on a directory.
        fs.copy(source, target, recursive=True)
        fs.rm(source, recursive=True)


def small_files(root: str, scale: float) -> Iterator[Step]:
    count = max(2, int(500 * scale))
    data = BLOCK[:20_000]
    single, piped = ([f"{root}/{name}/{n:06}" for n in range(count)] for name in ("single", "piped"))
    yield Step(f"write {count:,} files of 20 KB, one by one", lambda fs: [write(fs, name, data) for name in single])
    yield Step("read them one by one", lambda fs: sum(read(fs, name) for name in single), count * len(data))
    yield Step("write them with one `pipe`", lambda fs: fs.pipe(dict.fromkeys(piped, data)))
    yield Step("read them with one `cat`", lambda fs: sum(map(len, fs.cat(piped).values())), count * len(data))
    yield Step("copy the directory", lambda fs: fs.copy(f"{root}/single", f"{root}/copied", recursive=True))
    yield Step("move it", lambda fs: move_tree(fs, f"{root}/copied", f"{root}/moved"))
    yield Step("delete it", lambda fs: fs.rm(f"{root}/moved", recursive=True))
    yield Step("delete `directory/*`", lambda fs: fs.rm(f"{root}/piped/*", recursive=True))


def listings(root: str, scale: float) -> Iterator[Step]:
    count = 100 * max(1, int(30 * scale))
    names = [f"{root}/{n // 100:04}/{n:06}.bin" for n in range(count)]
    yield Step("", lambda fs: fs.pipe(dict.fromkeys(names, BLOCK[:1000])))
    yield Step(f"`find` {count:,} files, 100 per directory", lambda fs: len(fs.find(root, detail=True)), count)
    yield Step("`walk` them", lambda fs: sum(len(files) for _, _, files in fs.walk(root)), count)
    yield Step("`glob` a tenth of them", lambda fs: len(fs.glob(f"{root}/*/*7.bin")), count // 10)
    yield Step("`ls` the directories", lambda fs: len(fs.ls(root)), count // 100)
    yield Step(
        "100 `exists` of the top", lambda fs: sum(fs.invalidate_cache() or fs.exists(root) for _ in range(100)), 100
    )


def medium_files(root: str, scale: float) -> Iterator[Step]:
    count = max(2, int(100 * scale))
    size = 10**6
    files = {f"{root}/{n}": BLOCK[n : n + size] for n in range(count)}
    yield Step(f"write {count:,} files of 1 MB", lambda fs: fs.pipe(files))
    yield Step("read them", lambda fs: sum(map(len, fs.cat(list(files)).values())), count * size)
    yield Step("`ls` them with sizes", lambda fs: len(fs.ls(root, detail=True)), count)
    yield Step("`du`", lambda fs: fs.du(root), count * size)


def large_file(root: str, scale: float) -> Iterator[Step]:
    blocks = max(1, int(16 * scale))
    count = max(1, int(200 * scale))
    path = f"{root}/large"
    size = blocks * len(BLOCK)
    starts = [random.Random(n).randrange(size - MIB) for n in range(count)]

    def seek_and_read(fs: Any) -> int:
        with fs.open(path, "rb", cache_type="none") as file:
            return sum(len(file.read(4096)) for at in starts if file.seek(at) == at)

    def cat_ranges(fs: Any) -> int:
        return sum(map(len, fs.cat_ranges([path] * count, starts, [at + 4096 for at in starts], on_error="raise")))

    def read_ranges(fs: Any) -> int:
        return sum(len(fs.cat_file(path, start=at, end=at + MIB)) for at in starts)

    yield Step(f"write a file of {size // MIB} MiB", lambda fs: write(fs, path, BLOCK, blocks))
    yield Step("read it", lambda fs: read(fs, path, len(BLOCK)), size)
    yield Step(f"read {count:,} ranges of 4 KiB", seek_and_read, count * 4096)
    yield Step("read those with one `cat_ranges`", cat_ranges, count * 4096)
    yield Step(f"read {count:,} ranges of 1 MiB", read_ranges, count * MIB)
    yield Step("copy the file", lambda fs: fs.copy(path, f"{path}-copied"))
    yield Step("move the file", lambda fs: fs.mv(f"{path}-copied", f"{path}-moved"))
    yield Step("append 100 bytes to it", lambda fs: write(fs, path, BLOCK[:100], mode="ab"))
    yield Step("delete the file", lambda fs: fs.rm(path))


def checkpoint(root: str, scale: float) -> Iterator[Step]:
    """PyTorch 2.16 loads a shard with one range for each tensor. These are a small transformer's, with Adam's state."""
    layer = [size for tensor in TENSOR_BYTES for size in (tensor, 4, tensor, tensor)]
    ends = [*itertools.accumulate(TENSOR_HEADER_BYTES + size for size in layer * max(1, int(12 * scale)))]
    path = f"{root}/shard"

    def load(fs: Any) -> int:
        return sum(map(len, fs.cat_ranges([path] * len(ends), [0, *ends[:-1]], ends, on_error="raise")))

    yield Step("", lambda fs: write(fs, path, BLOCK, 1 + ends[-1] // len(BLOCK)))
    yield Step(f"load {len(ends):,} tensors, {ends[-1] / 1e6:.0f} MB, with one `cat_ranges`", load, ends[-1])


def appends(root: str, scale: float) -> Iterator[Step]:
    count = max(1, int(100 * scale))
    title = f"append 100 bytes to a log, {count:,} times"
    yield Step(title, lambda fs: [write(fs, f"{root}/log", BLOCK[:100], mode="ab") for _ in range(count)])
    yield Step("", lambda fs: fs.size(f"{root}/log"), 100 * count)


def measure(store: Store, step: Step) -> tuple[float, float]:
    """Returns the elapsed time and the CPU time of a step, in milliseconds."""
    store.fs.invalidate_cache()
    cpu_s = cost(store.pids).cpu_s + time.process_time()
    began = time.monotonic()
    result = step.call(store.fs)
    elapsed_s = time.monotonic() - began
    cpu_s = time.process_time() + cost(store.pids).cpu_s - cpu_s
    if step.expected not in (None, result):
        raise RuntimeError(f"{step.title!r} must return {step.expected}; got {result} from {store.fs.protocol}")
    return 1000 * elapsed_s, 1000 * cpu_s


def compare(ours: Store, theirs: Store, rounds: int, scale: float) -> Iterator[list[str]]:
    """Yields the rows of the table."""
    for group in (small_files, listings, medium_files, large_file, checkpoint, appends):
        samples: dict[str, list[tuple[float, ...]]] = defaultdict(list)
        for number in range(rounds):
            root = f"{minio.BUCKET}/{group.__name__}-{number}"
            for step in group(root, scale):
                found = {turn: measure((ours, theirs)[turn], step) for turn in ((0, 1), (1, 0))[number % 2]}
                samples[step.title].append((*found[0], *found[1]))
            for store in (ours, theirs):
                store.fs.rm(root, recursive=True)
        for title in filter(None, samples):
            our_ms, our_cpu, their_ms, their_cpu = map(statistics.median, zip(*samples[title], strict=True))
            speedup = f"{their_ms / our_ms:.1f}"
            yield [title, *map(pages.rounded, (our_ms, their_ms)), speedup, *map(pages.rounded, (our_cpu, their_cpu))]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minio", default="minio", help="the server's program")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--scale", type=float, default=1.0)
    pages.add_option(parser)
    options = parser.parse_args()
    program = str(Path(options.minio).absolute()) if Path(options.minio).is_file() else options.minio
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True)))
        server = stack.enter_context(minio.running(directory, program))
        fs = DHTFileSystem(directory / "store")
        stack.callback(fs.disconnect)
        fs.exists(minio.BUCKET)  # This starts the node.
        ours = Store(fs, (json.loads((directory / "store" / "dht.open").read_text())["pid"],))
        theirs = Store(fsspec.filesystem("s3", **server.options), server.pids)
        table = pages.table(HEAD, compare(ours, theirs, options.rounds, options.scale))
    print(table, provenance(), sep="\n")
    if options.docs:
        pages.write(options.docs, "files", table)


if __name__ == "__main__":
    main()
