"""The same generated programs run on `dht://` and on s3fs with MinIO, and their outcomes must agree.

DHTFileSystem's docstring lists the differences. Each has one place here, marked "Difference".
"""

from __future__ import annotations

import contextlib
import gc
import gzip
import hashlib
import io
import itertools
import multiprocessing
import pickle
import queue
import random
import shutil
import tarfile
import zipfile
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from functools import partial

import fsspec
import pytest
from bench import minio
from fsspec.caching import caches

pytestmark = [
    pytest.mark.smoke,
    pytest.mark.skipif(not shutil.which("minio"), reason="needs MinIO, which scripts/test_frameworks installs"),
]

MIB = 1 << 20
DATA = random.Random(1).randbytes(3 * MIB).hex().encode()
SIZES = (0, 1, 300, 300, 70_000, 70_000, MIB + 1)
CHAINS = ("simplecache", "filecache", "blockcache")


class Side:
    """One of the two file systems, with an empty directory in it and a local one."""

    def __init__(self, protocol, options, root, local):
        self.protocol = protocol
        self.options = options
        self.root = root
        self.local = local
        self.fs = fsspec.filesystem(protocol, **options)
        local.mkdir()

    def url(self, name, chain=""):
        """Returns the URL of a file, and the keywords with which `fsspec.open` opens it."""
        url = f"{self.protocol}://{self.root}/{name}"
        if not chain:
            return url, self.options
        return f"{chain}::{url}", {self.protocol: self.options, chain: {"cache_storage": str(self.local / chain)}}

    def open(self, name, mode, chain="", **more):
        url, options = self.url(name, chain)
        return fsspec.open(url, mode, **more, **options)


@pytest.fixture(scope="module")
def s3(tmp_path_factory):
    with minio.running(tmp_path_factory.mktemp("minio")) as server:
        yield server.options | {"use_listings_cache": False}


@pytest.fixture
def sides(nodes, s3, prefix, tmp_path):
    root = f"{minio.BUCKET}/{prefix[:-1]}"
    return Side("dht", {"connect": nodes}, root, tmp_path / "ours"), Side("s3", s3, root, tmp_path / "theirs")


def outcome(call, *arguments):
    """Returns a call's result, or the class of its exception."""
    try:
        return call(*arguments)
    except (OSError, ValueError, Failure) as error:
        return type(error)


def digest(data):
    return len(data), hashlib.sha256(data).hexdigest()[:8]


# --- ways to write a file: an opener, a wrapper and an ending


class Failure(Exception):
    """Interrupts a writer."""


OPENERS = {
    "fs.open": lambda side, name: side.fs.open(f"{side.root}/{name}", "wb"),
    "fs.open to append": lambda side, name: side.fs.open(f"{side.root}/{name}", "ab"),
    "fs.open for text": lambda side, name: side.fs.open(f"{side.root}/{name}", "w"),
    "fs.open with gzip": lambda side, name: side.fs.open(f"{side.root}/{name}", "wb", compression="gzip"),
    "fsspec.open": lambda side, name: side.open(name, "wb"),
    "fsspec.open for text with gzip": lambda side, name: side.open(name, "wt", compression="gzip"),
    "simplecache": lambda side, name: side.open(name, "wb", "simplecache"),
}
WRAPPERS = {
    "gzip": partial(gzip.open, mode="wb"),
    "gzip for text": partial(gzip.open, mode="wt"),
    "text": io.TextIOWrapper,
    "zipfile": lambda file: zipfile.ZipFile(file, "w"),
    "tarfile": lambda file: tarfile.open(fileobj=file, mode="w"),  # noqa: SIM115
}


def write(file, data):
    if isinstance(file, zipfile.ZipFile):
        file.writestr("member", data)
    elif isinstance(file, tarfile.TarFile):
        member = tarfile.TarInfo("member")
        member.size = len(data)
        file.addfile(member, io.BytesIO(data))
    else:
        file.write(data.decode() if isinstance(file, io.TextIOBase) else data)


def unwrapped(data):
    """Returns the content of an archive or compressed file, whose other bytes depend on the time."""
    data = data.removeprefix(b"old") or data
    if data.startswith(b"\x1f\x8b"):
        return b"gzip:" + gzip.decompress(data)
    if data.startswith(b"PK"):
        return b"zip:" + zipfile.ZipFile(io.BytesIO(data)).read("member")
    return data


def opened(file):
    return file.open() if isinstance(file, fsspec.core.OpenFile) else file


def in_blocks(make, wrap, data, error=None):
    with make() as file, wrap(file) if wrap else contextlib.nullcontext(file) as wrapper:
        write(wrapper, data)
        if error:
            raise error


def in_failing_blocks(make, wrap, data):
    in_blocks(make, wrap, data, Failure)


def in_an_exception_handler(make, wrap, data):
    try:
        raise Failure
    except Failure:
        in_blocks(make, wrap, data)


def in_a_generator(make, wrap, data):
    def sink():
        with make() as file, wrap(file) if wrap else contextlib.nullcontext(file) as wrapper:
            while True:
                write(wrapper, (yield))

    rows = sink()
    next(rows), rows.send(data), rows.close()


def written(make, wrap, data):
    """Returns the outermost file object, which alone keeps the others alive."""
    file = wrap(opened(make())) if wrap else opened(make())
    write(file, data)
    return file


def closed(make, wrap, data):
    written(make, wrap, data).close()


def closed_at_the_end_of_the_input(make, wrap, data):
    file = written(make, wrap, data)
    try:
        queue.Queue().get_nowait()
    except queue.Empty:
        file.close()


def closed_in_finally(make, wrap, data):
    file = written(make, wrap, data)
    try:
        raise Failure
    finally:
        file.close()


def closed_by_a_thread(make, wrap, data):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(written(make, wrap, data).close).result(60)


ENDINGS = [
    in_blocks,
    in_failing_blocks,
    in_an_exception_handler,
    in_a_generator,
    closed,
    closed_at_the_end_of_the_input,
    closed_in_finally,
    closed_by_a_thread,
    written,
]


@pytest.mark.parametrize("ending", ENDINGS)
def test_writers(ending, sides):
    rng = random.Random(ending.__name__)
    ways = [(opener, None) for opener in OPENERS]
    ways += itertools.product(("fs.open", "fsspec.open", "simplecache"), WRAPPERS)
    for number, (opener, wrapper) in enumerate(ways):
        if ending is written and wrapper == "tarfile":
            continue  # Nothing would end the archive.
        data = DATA[: rng.choice((*SIZES, 5 * MIB))]
        name = f"f{number}"
        results = []
        for side in sides:
            side.fs.pipe(f"{side.root}/{name}", b"old")
            error = outcome(lambda: ending(lambda: OPENERS[opener](side, name), WRAPPERS.get(wrapper), data) and None)  # noqa: B023
            gc.collect(1)
            results.append((error, digest(unwrapped(side.fs.cat(f"{side.root}/{name}")))))
        ours, theirs = results
        can_know = opener != "simplecache"
        if ending is in_failing_blocks and can_know:  # Difference: a failed block changes nothing.
            theirs = Failure, digest(b"old")
        if ending is written and opener != "simplecache" and not data and wrapper in (None, "text"):
            theirs = None, digest(b"old")  # Difference: an empty file that is never closed replaces nothing.
        assert ours == theirs, (opener, wrapper, len(data))


@pytest.mark.parametrize("chain", ["", "simplecache"])
@pytest.mark.parametrize("fails", [False, True])
def test_transactions(chain, fails, sides):
    def run(side):
        url, options = side.url("", chain)
        fs = fsspec.url_to_fs(url, **options)[0]
        with contextlib.suppress(Failure), fs.transaction:
            for name, wrap in WRAPPERS.items():
                in_blocks(lambda: fs.open(f"{side.root}/{name}", "wb"), wrap, DATA[:300])  # noqa: B023
            during = side.fs.find(side.root)
            if fails:
                raise Failure
        return during, {path: unwrapped(side.fs.cat(path)) for path in side.fs.find(side.root)}

    ours, theirs = map(run, sides)
    assert ours == theirs
    assert len(ours[1]) == (0 if fails else len(WRAPPERS))


# --- sequences of calls

FILES = ["a.bin", "b.txt", "d/a.bin", "d/c é.txt", "d/e/a.bin", "d-2/f.bin"]
DIRECTORIES = ["d", "d/e", "d-2"]
PATTERNS = ["*", "d*", "*/*.bin", "**/a.*", "d/**", "[ab].*", "d/?/*"]


def described(infos):
    return sorted((info["name"], info["type"], info["size"]) for info in infos)


def read_through(file, moves):
    with file as file:
        return [(file.seek(at), digest(file.read(size)), file.tell()) for at, size in moves]


def read_range(fs, path, start, end):
    if fs.size(path):  # Difference: s3fs raises an error for a range beyond the end of a file.
        return digest(fs.cat_file(path, start=start, end=end))
    return None


def append(fs, path, data):
    with fs.open(path, "ab") as file:
        file.write(data)


def create(fs, path, data):
    if not fs.exists(path):  # Difference: s3fs sometimes overwrites the file, and never raises FileExistsError.
        with fs.open(path, "xb") as file:
            file.write(data)


def remove(fs, path, **options):
    with contextlib.suppress(FileNotFoundError):  # Difference: s3fs ignores a missing file.
        fs.rm(path, **options)


def round_trip(side, source, target):
    local = str(side.local / "file")
    side.fs.get_file(source, local)
    side.fs.put_file(local, target)


def download(side, directory):
    target = side.local / "tree"
    side.fs.get(directory, str(target), recursive=True)
    found = {str(path.relative_to(target)): digest(path.read_bytes()) for path in target.rglob("*") if path.is_file()}
    shutil.rmtree(target)
    return found


def read_cached(side, path, chain, moves):
    """Reads twice, so that the second read comes from the cache."""
    try:
        return [read_through(side.open(path.removeprefix(f"{side.root}/"), "rb", chain), moves) for _ in range(2)]
    finally:
        fsspec.get_filesystem_class(chain).clear_instance_cache()
        shutil.rmtree(side.local / chain, ignore_errors=True)


def calls(rng, root):
    """Returns one call of each kind, by name, with random arguments. Each takes a Side."""
    file, other = (f"{root}/{name}" for name in rng.sample(FILES, 2))
    directory = f"{root}/{rng.choice(DIRECTORIES)}"
    pattern = f"{root}/{rng.choice(PATTERNS)}"
    path = rng.choice([file, directory, root])
    depth = rng.choice([None, 1, 2])
    data = DATA[rng.randrange(1000) :][: rng.choice(SIZES)]
    start, end = rng.choice([(None, None), (0, 1), (0, 200), (-1, None), (None, 100_000)])
    moves = [(rng.choice(SIZES), rng.choice([-1, 0, 1, 5000])) for _ in range(3)]
    cache = rng.choice(sorted(caches.keys() - {None, "parts"}))
    chain = rng.choice(CHAINS)
    return {
        f"pipe {file}": lambda side: side.fs.pipe(file, data) and None,
        f"pipe {file} {other}": lambda side: side.fs.pipe({file: data, other: data[1:]}) and None,
        f"append to {file}": lambda side: append(side.fs, file, data),
        f"create {file}": lambda side: create(side.fs, file, data),
        f"touch {file}": lambda side: side.fs.touch(file) and None,
        f"cp {file} {other}": lambda side: side.fs.cp(file, other),
        f"cp -r {directory}": lambda side: side.fs.cp(directory, f"{root}/copy", recursive=True),
        f"mv {file} {other}": lambda side: side.fs.mv(file, other),
        f"get {file} and put {other}": lambda side: round_trip(side, file, other),
        f"get -r {directory}": lambda side: download(side, directory),
        f"rm {file}": lambda side: remove(side.fs, file),
        f"rm -r {directory}": lambda side: remove(side.fs, directory, recursive=True),
        f"cat {file} {start}:{end}": lambda side: read_range(side.fs, file, start, end),
        f"cat {file} {other}": lambda side: sorted(side.fs.cat([file, other], on_error="omit")),
        f"read {file} {cache} {moves}": lambda side: read_through(side.fs.open(file, cache_type=cache), moves),
        f"read {file} {chain} {moves}": lambda side: read_cached(side, file, chain, moves),
        f"read {file} pickled": lambda side: read_through(pickle.loads(pickle.dumps(side.fs.open(file))), moves),
        f"size {file} pickled": lambda side: pickle.loads(pickle.dumps(side.fs)).size(file),
        f"size {file} from JSON": lambda side: fsspec.AbstractFileSystem.from_json(side.fs.to_json()).size(file),
        f"info {path}": lambda side: described([side.fs.info(path)]),
        f"exists {path}": lambda side: (side.fs.exists(path), side.fs.isfile(path), side.fs.isdir(path)),
        f"ls {path}": lambda side: described(side.fs.ls(path, detail=True)),
        f"find {path} {depth}": lambda side: side.fs.find(path, maxdepth=depth),
        f"walk {directory}": lambda side: sorted((at, sorted(d), sorted(f)) for at, d, f in side.fs.walk(directory)),
        f"glob {pattern}": lambda side: described(side.fs.glob(pattern, detail=True).values()),
        f"du {path}": lambda side: side.fs.du(path, total=False),
    }


def remove_empty_directories(side):
    """Difference: a directory that was created, for example by a copy, stays when it is empty."""
    found = side.fs.find(side.root, withdirs=True, detail=True)
    for name in reversed([name for name, info in found.items() if info["type"] == "directory"]):
        with contextlib.suppress(OSError):
            side.fs.rmdir(name)


@pytest.mark.parametrize("seed", range(4))
def test_sequences_of_calls(seed, sides):
    rng = random.Random(seed)
    root = sides[0].root
    history = []
    for side in sides:
        side.fs.pipe({f"{root}/{name}": DATA[: 1000 * len(name)] for name in ("kept", *FILES)})
    for _ in range(100):
        name, call = rng.choice(list(calls(rng, root).items()))
        ours, theirs = (outcome(call, side) for side in sides)
        history.append(name.replace(root, ""))
        assert ours == theirs, "\n".join(history)
        if name.startswith(("rm", "mv")):
            remove_empty_directories(sides[0])
    ours, theirs = ({path: digest(side.fs.cat(path)) for path in side.fs.find(root)} for side in sides)
    assert ours == theirs, history


@pytest.mark.parametrize("cache", sorted(caches.keys() - {None, "parts"}))
def test_every_cache_of_an_open_file(cache, sides):
    rng = random.Random(cache)
    moves = [(rng.randrange(3 * MIB), rng.choice([1, 5000, 200_000, MIB])) for _ in range(12)]
    for side in sides:
        side.fs.pipe(f"{side.root}/f", DATA[: 3 * MIB])
    files = (side.fs.open(f"{side.root}/f", cache_type=cache, block_size=100_000) for side in sides)
    ours, theirs = (read_through(file, moves) for file in files)
    assert ours == theirs


# --- processes


def read_in_steps(file, barrier):
    if barrier:
        barrier.wait(60)
    with file as opened:
        return digest(b"".join(iter(lambda: opened.read(4096), b"")))


def test_processes_that_share_a_cache_directory(sides):
    ranks = 3
    context = multiprocessing.get_context("spawn")
    with context.Manager() as manager, ProcessPoolExecutor(ranks, context) as pool:
        barrier = manager.Barrier(ranks)
        for (number, chain), side in itertools.product(enumerate([*CHAINS, *["simplecache"] * 2]), sides):
            side.fs.pipe(f"{side.root}/{number}", DATA)
            file = side.open(str(number), "rb", chain)
            # Difference: s3fs downloads in place, so its processes must take turns, as must those of any block cache.
            if side.protocol == "dht" and chain != "blockcache":
                found = list(pool.map(read_in_steps, [file] * ranks, [barrier] * ranks, timeout=90))
            else:
                found = [pool.submit(read_in_steps, file, None).result(90) for _ in range(ranks)]
            assert found == [digest(DATA)] * ranks, (side.protocol, chain)
