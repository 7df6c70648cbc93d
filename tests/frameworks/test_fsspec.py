"""The guarantees of the `dht://` file system, and the libraries that use it."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import gc
import gzip
import io
import itertools
import json
import multiprocessing
import pickle
import random
import re
import subprocess
import sys
import tempfile
import threading
import tracemalloc
import zipfile
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from unittest import mock

import fsspec
import numpy
import pytest
from fsspec.implementations.dirfs import DirFileSystem
from fsspec.implementations.local import LocalFileSystem
from waiting import HANG_S

from agi.core.dht import InvalidRequest, InvalidTTL, Unavailable
from agi.core.dht.client.api import scan
from agi.core.dht.integrations.fsspec import store
from agi.core.dht.integrations.fsspec.downloads import Download
from agi.core.dht.integrations.fsspec.files import WINDOW_BYTES, ReadingFile
from agi.core.dht.local import LocalCluster
from agi.core.dht.parts.large import MARK, chunk_prefix, work_under

MIB = 1 << 20
LARGE = random.Random(1).randbytes(21 * MIB + 5)
"""Longer than what a writer holds back, so that its upload has begun before the file is closed."""


@pytest.fixture
def options(nodes, prefix):
    return {"connect": nodes, "prefix": prefix}


@pytest.fixture
def fs(options):
    return fsspec.filesystem("dht", **options)


@pytest.fixture
def root(nodes, prefix, monkeypatch):
    """A URL that needs no storage options, as under `agi-dht launch`."""
    monkeypatch.setenv("AGI_DHT_CONNECT", nodes)
    return f"dht://{prefix[:-1]}"


def leftovers(client, key):
    return [*client.iterate_keys(chunk_prefix(key)), *client.iterate_keys(work_under(key))]


# --- libraries


@pytest.mark.parametrize("name", ["table.csv", "table.csv.gz", "table.parquet", "partitioned"])
def test_pandas(name, root):
    import pandas

    table = pandas.DataFrame({"n": range(300), "kind": [f"k{n // 100}" for n in range(300)]})
    url = f"{root}/{name}"
    if ".csv" in name:
        table.to_csv(url, index=False)
        back = pandas.read_csv(url)
    else:
        table.to_parquet(url, partition_cols=["kind"] if name == "partitioned" else None)
        back = pandas.read_parquet(url)
    assert back.to_dict("list") == table.to_dict("list")


@pytest.mark.filterwarnings("ignore:Consolidated metadata")
def test_xarray_with_zarr(options, fs):
    import xarray

    data = xarray.Dataset({"t": (("time", "x"), numpy.arange(600.0).reshape(20, 30))})
    encoding = {"t": {"chunks": (5, 10)}}
    for _ in range(2):  # The second time replaces the first.
        data.to_zarr("dht://d.zarr", mode="w", storage_options=options, encoding=encoding)
    data.to_zarr("dht://d.zarr", append_dim="time", storage_options=options)
    assert len(fs.find("d.zarr/t/c")) == 24
    both = xarray.concat([data, data], "time")
    assert xarray.open_zarr("dht://d.zarr", storage_options=options, consolidated=False).equals(both)
    assert xarray.open_zarr(fs.get_mapper("d.zarr")).equals(both)


@pytest.mark.parametrize("mode", ["wb", "w+b"])
def test_h5py(mode, fs):
    import h5py

    grid = numpy.arange(1_000_000.0).reshape(1000, 1000)
    with fs.open("a.h5", mode) as file, h5py.File(file, "w") as data:
        data["grid"] = grid
    with fs.open("a.h5", "r+b") as file, h5py.File(file, "r+") as data:
        data["grid"][500, :2] = grid[500, :2] = -1
    with fs.open("a.h5") as file, h5py.File(file) as data:
        assert (data["grid"][499:501, :3] == grid[499:501, :3]).all()
        assert (data["grid"][:] == grid).all()


@pytest.mark.filterwarnings("ignore:torch.distributed is disabled", "ignore:Detected an existing checkpoint")
def test_torch(root, monkeypatch):
    import torch
    from torch.distributed import checkpoint

    monkeypatch.setattr("os.sync", lambda: None)  # PyTorch would flush all local disks.
    state = {"weights": torch.arange(2_000_000.0), "step": torch.tensor(7)}
    with fsspec.open(f"{root}/model.pt", "wb") as file:
        torch.save(state, file)
    with fsspec.open(f"{root}/model.pt") as file:
        torch.testing.assert_close(torch.load(file), state)
    for _ in range(2):
        checkpoint.save(state, checkpoint_id=f"{root}/sharded")
    back = {name: torch.zeros_like(value) for name, value in state.items()}
    checkpoint.load(back, checkpoint_id=f"{root}/sharded")
    torch.testing.assert_close(back, state)


@pytest.mark.filterwarnings("ignore:torch.distributed is disabled", "ignore:Detected an existing checkpoint")
def test_documented_examples_run(root, monkeypatch):
    monkeypatch.setattr("os.sync", lambda: None)
    page = (Path(__file__).parents[2] / "docs/files.md").read_text(encoding="utf-8")
    program = "".join(re.findall(r"^```python\n(.*?)^```", page, re.MULTILINE | re.DOTALL))
    for _ in range(2):  # A reader may run it again, with the data of the first run.
        exec(program.replace("dht://run-1", root).replace('"run-1"', repr(root)), {})
    assert len(fsspec.filesystem("dht").ls(root)) == 6


def _copy_in_worker(fs, file, number):
    fs.pipe(f"out/{number}", file.read(4))


@pytest.mark.parametrize("method", ["spawn", "fork"])
def test_open_files_work_in_worker_processes(method, fs):
    fs.pipe("in", LARGE[: 3 * MIB])
    with fs.open("in") as file:
        file.seek(2 * MIB)
        if method == "fork":  # The child inherits both objects, as in a DataLoader.
            child = multiprocessing.get_context(method).Process(target=_copy_in_worker, args=(fs, file, 1))
            child.start()
            child.join(60)
        else:
            with ProcessPoolExecutor(1, multiprocessing.get_context(method)) as pool:
                pool.submit(_copy_in_worker, fs, file, 1).result(60)
    assert fs.cat("out/1") == LARGE[2 * MIB :][:4]


# --- a file appears whole or not at all


@pytest.mark.parametrize("compression", ["gzip", "bz2", "xz", "zip"])
def test_compressed_files(compression, fs):
    def content():
        with fs.open("f", compression=compression) as file:
            return file.read()

    data = LARGE[: 5 * MIB] if compression == "gzip" else b"data"
    with fs.open("f", "wb", compression=compression) as file:
        assert file.write(data) == file.tell() == len(data)
    assert content() == data != fs.cat("f")
    with fs.open("f", "w", compression=compression) as file:
        file.write("text")
    assert content() == b"text"
    fs.open("f", "wb", compression=compression).write(b"never closed")
    assert content() == b"never closed"
    with fs.transaction:
        fs.open("f", "wb", compression=compression).write(b"1")
    assert content() == b"1"
    if compression != "zip":
        with fs.open("f", "ab", compression=compression) as file:
            file.write(b"2")
        assert content() == b"12"


def test_raising_the_handled_exception_again_discards_a_file(root):
    with pytest.raises(KeyError):
        try:
            raise KeyError
        except KeyError as error:
            with fsspec.open(f"{root}/f", "wb") as file:
                file.write(b"half")
                raise error
    assert not fsspec.filesystem("dht").exists(f"{root}/f")


@pytest.mark.parametrize(
    "opened",
    [
        lambda fs, url: fsspec.open(url, "wb"),
        lambda fs, url: fsspec.open(url, "w", compression="gzip"),
        lambda fs, url: fs.open(url, "w"),
        lambda fs, url: fs.open(url, "wb"),
    ],
)
def test_a_bare_raise_discards_a_file_with_a_warning(opened, root, caplog):
    fs = fsspec.filesystem("dht")

    class SavesOnError(contextlib.AbstractContextManager):
        def __exit__(self, *_):
            with opened(fs, f"{root}/saved"):
                pass

    with pytest.raises(KeyError), SavesOnError():
        try:
            raise KeyError
        except KeyError:
            with opened(fs, f"{root}/f"):
                raise
    assert not fs.exists(f"{root}/f")
    assert fs.exists(f"{root}/saved")
    assert len(caplog.messages) == 1
    assert "/f is unchanged, because its `with` block raised KeyError" in caplog.text


def test_a_failure_of_another_block_does_not_drop_a_file(fs, caplog):
    @contextlib.contextmanager
    def tracked():
        log = fs.open("generator", "w")
        try:
            yield
        finally:
            log.close()

    with pytest.raises(KeyError), tracked(), contextlib.ExitStack() as stack:
        stack.callback(fs.open("callback", "wb").close)
        raise KeyError
    with pytest.raises(KeyError), fs.transaction:
        fs.open("deferred", "wb").close()
        raise KeyError
    assert fs.ls("", detail=False) == ["callback", "generator"]
    assert caplog.messages == ["dht://deferred is unchanged, because its transaction was not committed"]


def test_a_failed_parquet_write_keeps_the_old_file(root):
    import pandas as pd

    frame = pd.DataFrame({"at": pd.to_datetime([1], unit="ns")})
    url = f"{root}/table.parquet"
    frame.to_parquet(url)
    with pytest.raises(ValueError, match="would lose data"):
        frame.to_parquet(url, coerce_timestamps="ms")
    assert len(pd.read_parquet(url)) == 1


@pytest.mark.parametrize(
    ("name", "owner", "method"),
    [("t.csv.zip", zipfile.ZipFile, "writestr"), ("t.csv.gz", gzip.GzipFile, "__init__"), ("t.csv", None, None)],
)
def test_pandas_keeps_the_old_file_wherever_it_is_interrupted(name, owner, method, root, caplog):
    import pandas as pd

    def save(frame):
        if owner is not None:
            return frame.to_csv(url)
        # As `to_excel` does.
        code = "handles = get_handle(url, 'w')\ntry: raise KeyboardInterrupt\nfinally: handles.close()"
        return exec(code, {**vars(pd.io.common), "url": url})

    url = f"{root}/{name}"
    pd.DataFrame({"n": [1]}).to_csv(url)
    interrupted = mock.patch.object(owner, method, side_effect=KeyboardInterrupt) if owner else contextlib.nullcontext()
    with interrupted, contextlib.suppress(KeyboardInterrupt):
        save(pd.DataFrame({"n": [1, 2]}))
    del interrupted
    gc.collect()
    assert len(pd.read_csv(url)) == 1
    assert "is unchanged, because pandas" in caplog.text


def test_large_reads_fill_the_cache_that_was_asked_for(fs):
    fs.pipe("f", LARGE)
    with fs.open("f", cache_type="blockcache") as file:
        assert file.read() == LARGE
        fs.rm("f")
        file.cache.fetcher = file.cache._fetch_block = None
        assert file.cache.miss_count
        assert file.seek(0) == 0
        assert file.readinto(bytearray(len(LARGE))) == len(LARGE)


def test_a_serialized_file_system_equals_its_original(tmp_path):
    fs = fsspec.filesystem("dht", connect=tmp_path, ttl_seconds=timedelta(days=1))
    copies = pickle.loads(pickle.dumps(fs)), type(fs).from_json(fs.to_json())
    assert {fs, *copies} == {fs}
    assert fs != fsspec.filesystem("dht", connect=tmp_path)


def test_a_discarded_upload_leaves_nothing(fs, client, prefix):
    with pytest.raises(KeyError), fs.open("f", "wb") as file:
        file.write(LARGE)
        assert leftovers(client, f"{prefix}f")
        assert not fs.exists("f")
        raise KeyError
    assert not leftovers(client, f"{prefix}f")
    assert not fs.exists("f")


def test_an_exception_handler_can_save_a_file(fs):
    earlier = fs.open("earlier", "wb")
    try:
        raise KeyboardInterrupt
    except KeyboardInterrupt:
        with fs.open("last", "w") as file:
            file.write("state")
        earlier.commit()
    assert fs.cat(["earlier", "last"]) == {"earlier": b"", "last": b"state"}


@pytest.mark.parametrize("in_client_thread", [False, True])
@pytest.mark.parametrize("mode", ["wb", "w", "w+b"])
def test_a_file_in_a_reference_cycle_is_stored_when_it_is_collected(mode, in_client_thread, fs):
    async def collect():
        gc.collect()

    fs.exists("f")
    gc.disable()
    try:
        cycle = [fs.open("f", mode)]
        cycle[0].write(b"all" if "b" in mode else "all")
        cycle.append(cycle)
        del cycle
        fs._store.wait("", collect()) if in_client_thread else gc.collect()
    finally:
        gc.enable()
    for thread in threading.enumerate():
        if thread.name == "dht-close":
            thread.join(60)
    assert fs.cat("f") == b"all"


def test_an_abandoned_file_erases_neither_a_retry_nor_the_old_content(fs):
    failed = fs.open("table", "wb")
    failed.write(b"half")
    with fs.open("table", "wb") as retry:
        retry.write(b"whole")
    del failed
    assert fs.cat("table") == b"whole"
    fs.open("table", "wb"), fs.open("new", "wb")
    assert fs.cat(["table", "new"]) == {"table": b"whole", "new": b""}


def test_a_temporary_text_wrapper_leaves_the_commit_to_the_block(fs):
    with pytest.raises(FileExistsError), fs.open("claim", "xb") as file:
        fs.pipe("claim", b"rival")
        io.TextIOWrapper(file).write("mine")
    assert fs.cat("claim") == b"rival"


def test_an_exit_handler_that_was_registered_before_the_import_can_finish_a_file(fs, options):
    program = f"""
import atexit, fsspec
atexit.register(lambda: log.write("end") and log.close())
log = fsspec.open("dht://log", "w", **{options!r}).open()
log.write("start, ")
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=100)
    assert fs.cat("log") == b"start, end"


@pytest.mark.parametrize(("given", "code"), [(0, 1), (None, 1), (3, 3)])
def test_an_exit_that_drops_a_file_is_no_success(fs, options, given, code):
    blocks = [
        lambda stack: [stack.enter_context(fs.open("a", "wb"))],
        lambda stack: [stack.enter_context(fs.open("a", "w"))],
        lambda stack: [stack.enter_context(fsspec.open("dht://a", "w", compression="gzip", **options))],
        lambda stack: stack.enter_context(fsspec.open_files(["dht://a", "dht://b"], "wb", **options)),
        lambda stack: [stack.enter_context(fs.transaction), fs.open("a", "wb")],
    ]
    old = {"a": b"old", "b": b"old"}
    fs.pipe(old)
    for block in blocks:
        with pytest.raises(SystemExit) as raised, contextlib.ExitStack() as stack:
            assert block(stack)
            sys.exit(given)
        assert raised.value.code == code
        assert fs.cat([*old]) == old

    with pytest.raises(SystemExit) as raised, fs.open("a", "wb") as file:
        file.discard()
        sys.exit(given)
    assert raised.value.code == given


def test_a_collected_file_that_cannot_be_stored_is_logged(fs, caplog):
    file = fs.open("f", "xb")
    fs.pipe("f", b"first")
    del file
    assert fs.cat("f") == b"first"
    assert "dht://f was never closed, and storing it failed" in caplog.text


def test_files_that_are_open_at_exit_are_stored_unless_their_thread_is_running(fs, options):
    program = f"""
import fsspec, gzip, threading
fs = fsspec.filesystem("dht", **{options!r})
files = [fs.open("text", "w"), gzip.open(fs.open("packed", "wb"), "wt")]
files.append(fsspec.open("dht://url", "w", compression="gzip", **{options!r}).open())
for file in files:
    file.write("all")

def write_forever():
    with fsspec.open("dht://half", "wb", **{options!r}):
        has_begun.set()
        threading.Event().wait()

has_begun = threading.Event()
threading.Thread(target=write_forever, daemon=True).start()
has_begun.wait()
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=True)
    assert done.stderr == "dht://half is unchanged, because a daemon thread was still writing it at exit\n"
    assert fs.find("") == ["packed", "text", "url"]
    assert fs.cat("text") == gzip.decompress(fs.cat("packed")) == gzip.decompress(fs.cat("url")) == b"all"


@pytest.mark.parametrize("size", [5 * MIB, len(LARGE)])
def test_a_file_can_seek_after_its_upload_has_begun(size, fs, client, prefix):
    with fs.open("f", "wb") as file:
        file.write(LARGE[:size]), file.write(b"end")
        file.seek(0), file.write(b"head")
    assert fs.cat("f") == b"head" + LARGE[4:size] + b"end"
    assert len(leftovers(client, f"{prefix}f")) == size // MIB + 1


def test_a_failed_write_is_not_committed(fs):
    with pytest.raises(OSError, match="earlier write failed"), fs.open("f", "wb") as file, pytest.raises(TypeError):
        file.write(memoryview(b"abcd")[::2])
    assert not fs.exists("f")


def test_a_killed_writer_changes_nothing(fs, options, client, prefix):
    fs.pipe("f", b"old")
    program = f"import fsspec, os\nwith fsspec.open('dht://f', 'wb', **{options}) as f: f.write(bytes(30 << 20)); "
    assert subprocess.run([sys.executable, "-c", f"{program}os.kill(os.getpid(), 9)"], timeout=60).returncode == -9
    assert leftovers(client, f"{prefix}f")
    assert fs.cat("f") == b"old"


def test_a_transaction_defers_its_files(fs):
    with pytest.raises(KeyError), fs.transaction:
        fs.write_text("a", "1")
        raise KeyError
    with fs.transaction:
        fs.open("b", "w").write("2")
        assert not fs.find("")
    assert fs.find("") == ["b"]
    for mode, data in (("r+b", b"3"), ("r+", "4")):
        before = fs.cat("b")
        with fs.transaction:
            with fs.open("b", mode) as file:
                file.write(data)
            assert fs.cat("b") == before
        assert int(fs.cat("b")) == int(data)


def test_a_transaction_that_has_ended_cannot_start_again(fs):
    with fs.transaction as transaction:
        fs.write_text("first", "1")
    with pytest.raises(RuntimeError, match="has ended"), transaction:
        fs.write_text("second", "2")
    assert fs.find("") == ["first"]


def test_a_transaction_leaves_other_threads_alone(fs, options):
    def save_in_a_transaction():
        with fs.transaction:
            fs.write_text("theirs", "2")

    with ThreadPoolExecutor(1) as pool:
        with fs.transaction:
            fs.write_text("mine", "1")
            file = pool.submit(fsspec.open("dht://open", "wb", **options).open).result(30)
            file.write(b"first, ")
            pool.submit(save_in_a_transaction).result(30)
            assert fs.find("") == ["theirs"]
        assert fs.find("") == ["mine", "theirs"]
        file.write(b"second"), file.close()
        with pytest.raises(KeyError), fs.transaction:
            pool.submit(fs.write_text, "closed", "3").result(30)
            raise KeyError
        assert fs.cat(["open", "closed"]) == {"open": b"first, second", "closed": b"3"}

        fs.start_transaction()
        fs.write_text("late", "4")
        with pytest.raises(RuntimeError, match="same thread"):
            pool.submit(fs.end_transaction).result(30)
        assert not fs.exists("late")
        fs.end_transaction()
        pool.submit(fs.transaction.__enter__().__exit__, None, None, None).result(30)
        fs.write_text("after", "5")
        assert fs.exists("late")
        assert fs.exists("after")


def test_a_transaction_leaves_other_tasks_alone(fs):
    async def save(name, turns):
        with contextlib.suppress(KeyError), fs.transaction:
            fs.write_text(name, "1")
            for _ in range(turns):
                await asyncio.sleep(0)
            if name == "failed":
                raise KeyError

    async def both():
        await asyncio.gather(save("kept", 2), save("failed", 1))

    asyncio.run(both())
    assert fs.find("") == ["kept"]


def test_a_text_file_can_be_committed_or_discarded(fs):
    file = fs.open("a", "w")
    file.write("kept")
    try:
        raise KeyError
    except KeyError:
        file.commit()
    for name in ("commit", "discard"):
        with fs.open(name, "w", autocommit=False) as file:
            file.write("kept")
        assert not fs.exists(name)
        getattr(file, name)()
    assert fs.cat(fs.find("")) == {"a": b"kept", "commit": b"kept"}


@pytest.mark.parametrize("mode", ["w", "a", "r+"])
def test_a_transaction_stores_all_of_a_text_file_that_is_still_open(mode, fs, options):
    fs.pipe({"f": b"", "g": b""})
    with fs.transaction:
        files = fs.open("f", mode), fsspec.open("dht://g", mode, **options).open()
        for file in files:
            file.write("new")
    assert all(file.closed for file in files)
    assert fs.cat("f") == fs.cat("g") == b"new"


@pytest.mark.parametrize("size", [10, 2 * MIB])
def test_exclusive_creation_has_one_winner(size, fs):
    all_open = threading.Barrier(6)

    def create(number):
        try:
            with fs.open("f", "xb") as file:
                file.write(bytes([number]) * size)
                all_open.wait(30)
        except FileExistsError:
            return None
        return number

    with ThreadPoolExecutor(6) as pool:
        (winner,) = filter(None, pool.map(create, range(1, 7)))
    assert fs.cat("f") == bytes([winner]) * size


def test_concurrent_appends_are_never_lost(fs):
    with fs.open("log", "ab") as file:
        file.write(b"1")
    first = fs.open("log", "ab")
    second = fs.open("log", "ab")
    first.write(b"2"), second.write(b"3"), first.close()
    with pytest.raises(OSError, match="replaced or deleted"):
        second.close()
    assert fs.cat("log") == b"12"
    for data in (b"1", LARGE):
        first = fs.open(f"new{len(data)}", "ab")
        second = fs.open(f"new{len(data)}", "ab")
        first.close()
        with pytest.raises(OSError) as raised, second:
            second.write(data)
        assert raised.value.errno == errno.ESTALE


def test_sparse_write_uses_bounded_memory(fs):
    tracemalloc.start()
    try:
        for extend in (lambda file: (file.seek(200 * MIB), file.write(b"1")), lambda file: file.truncate(200 * MIB)):
            file = fs.open("f", "w+b")
            extend(file)
            file.discard()
        assert tracemalloc.get_traced_memory()[1] < 50 * MIB
    finally:
        tracemalloc.stop()


# --- reading


@pytest.mark.parametrize("cache_type", ["readahead", "none", "bytes", "blockcache", "background"])
def test_an_open_file_never_mixes_versions(fs, cache_type):
    fs.pipe({"large": bytes(4 * MIB), "small": b"old"})
    with fs.open("large", cache_type=cache_type) as large, fs.open("small") as small:
        assert large.read(3) == bytes(3)
        sent = pickle.dumps(small)
        fs.pipe({"large": b"x" * (4 * MIB), "small": b"new"})
        assert small.read() == b"old"
        for read in (large.read, lambda: large.readinto(bytearray(3 * MIB)), pickle.loads(sent).read):
            with pytest.raises(OSError, match="replaced or deleted") as raised:
                read()
            assert raised.value.errno == errno.ESTALE


def test_reads_agree_with_a_file_in_memory(fs):
    rng = random.Random(2)
    data = LARGE[: 5 * MIB + 3]
    with fs.open("f", "wb") as file:
        for start, end in ((0, 5), (5, 4 * MIB + 9), (4 * MIB + 9, None)):
            file.write(data[start:end])
    with fs.open("f") as ours, io.BytesIO(data) as model:
        for _ in range(60):
            at = rng.randrange(len(data) + MIB)
            size = rng.choice([0, 1, 5000, 2 * MIB, -1])
            call = rng.choice(["read", "readline", "readinto"])
            results = []
            for file in (ours, model):
                file.seek(at)
                buffer = bytearray(max(0, size))
                results.append((getattr(file, call)(buffer if call == "readinto" else size), buffer, file.tell()))
            assert results[0] == results[1], (call, at, size)
    for start, end in ((None, 7), (-7, None), (MIB - 1, -MIB), (9, 3), (9 * MIB, None)):
        assert fs.cat_file("f", start, end) == data[start:end]


def test_large_files_are_streamed(fs, tmp_path):
    tracemalloc.start()
    try:
        with fs.open("f", "wb") as file:
            for _ in range(128):
                file.write(LARGE[:MIB])
        fs.get("f", str(tmp_path / "f"))
        assert tracemalloc.get_traced_memory()[1] < 100 * MIB
    finally:
        tracemalloc.stop()
    assert (tmp_path / "f").stat().st_size == fs.size("f") == 128 * MIB
    fs.rm("f")


def test_content_that_looks_like_a_manifest_round_trips(fs, tmp_path):
    for data in (MARK + b"x", LARGE[: 9 * MIB]):
        (tmp_path / "f").write_bytes(data)
        fs.put(str(tmp_path / "f"), "a")
        fs.mv("a", "b")
        assert fs.cat("b") == data
        assert [(each["name"], each["size"]) for each in fs.ls("")] == [("b", len(data))]


# --- directories


def test_listings_agree_with_a_local_directory(fs, tmp_path):
    rng = random.Random(3)
    local = LocalFileSystem(auto_mkdir=True)
    names = ["a", "a-", "a0", "a b", "é"]
    files = {
        "/".join([*rng.choices(names, k=rng.randrange(4)), f"{rng.choice(names)}.{n}"]): bytes(n) for n in range(300)
    }
    fs.pipe(files), local.pipe({f"{tmp_path}/{name}": value for name, value in files.items()})
    fs.mkdir("a/empty/too"), local.mkdir(f"{tmp_path}/a/empty/too")

    def sizes(found):
        return {
            name.removeprefix(f"{tmp_path}/"): info["size"] if info["type"] == "file" else None
            for name, info in found.items()
        }

    for path in ("a", "a-", "a/empty", "missing"):
        for depth in (1, 2, None):
            ours = fs.find(path, depth, withdirs=True, detail=True)
            assert sizes(ours) == sizes(local.find(f"{tmp_path}/{path}", depth, withdirs=True, detail=True))
    for pattern in ("*", "a*/a0*", "a/**/é.1*", "a0/nothing*"):
        assert fs.glob(pattern) == sorted(sizes(local.glob(f"{tmp_path}/{pattern}", detail=True)))
    assert fs.ls("dht:///a//./", detail=False) == sorted(
        name.removeprefix(f"{tmp_path}/") for name in local.ls(f"{tmp_path}/a")
    )
    fs.rm("a", recursive=True)
    assert fs.find("") == sorted(name for name in files if not name.startswith("a/"))
    assert not fs.exists("a")


def test_a_listing_skips_the_subtrees(fs, client, prefix, monkeypatch):
    client.put_many({f"{prefix}{top}/{n}": b"" for top in "abc" for n in range(1000)})
    listed = []
    next_summaries = store.ScanCursor.next_summaries

    async def counted(*arguments):
        keys = await next_summaries(*arguments)
        listed.extend(keys)
        return keys

    monkeypatch.setattr(store.ScanCursor, "next_summaries", counted)
    assert [each["name"] for each in fs.ls("")] == ["a", "b", "c"]
    assert len(listed) < 100


def test_listings_transfer_no_contents(fs):
    fs.pipe({f"d/{n % 2}/{n}": LARGE[: 100_000 + n] for n in range(8)})
    traffic = fs._store._dht._core.session.connections._dialer.wire.traffic
    before = traffic.bytes_received
    assert fs.du("d") == 800_028
    assert fs.info("d/1/7")["size"] == 100_007
    assert fs.isfile("d/0/0")
    assert fs.modified("d/0/0")
    assert len(fs.ls("d/0")) == len(fs.glob("d/1/*", detail=True)) == 4
    assert len(list(fs.walk("d"))) == 3
    assert traffic.bytes_received - before < 100_000


def test_cat_ranges_returns_the_slices_of_each_file_and_its_errors(fs):
    rng = random.Random(1)
    files = {"large": LARGE, "small": LARGE[:1000], "empty": b""}
    fs.pipe(files)
    calls = [("large", None, None), ("large", -5, None), ("large", 9, 3), ("large", MIB, 10 * MIB), ("missing", 0, 1)]
    for _ in range(200):
        path = rng.choice([*files, "large", "missing"])
        start = rng.randint(-10, 10 + len(files.get(path, b"")))
        calls.append((path, start, start + rng.choice((0, 1, 3000, MIB // 2))))
    for some in calls, calls[:12]:
        paths, starts, ends = zip(*some, strict=True)
        found = fs.cat_ranges([rng.choice(("", "dht://")) + path for path in paths], starts, ends)
        for (path, start, end), part in zip(some, found, strict=True):
            assert part == files[path][start:end] if path in files else isinstance(part, FileNotFoundError)
    assert fs.cat_ranges(["small", "large"], 2, numpy.array([4, 5]), batch_size=-1) == [LARGE[2:4], LARGE[2:5]]
    assert fs.cat_ranges([], [], []) == []
    with pytest.raises(FileNotFoundError):
        fs.cat_ranges(["small", "missing"], 0, 1, on_error="raise")
    with pytest.raises(ValueError, match="must each have 2"):
        fs.cat_ranges(["small", "large"], [0], [1, 2])
    with pytest.raises(TypeError, match="must be a list"):
        fs.cat_ranges("small", 0, 1)


@pytest.mark.parametrize(
    ("path", "start", "kind"),
    [("../a", 0, ValueError), ("a", 0.5, TypeError), ("\ud800", 0, Exception), ("a" * 5000, 0, OSError)],
    ids=["parent", "fraction", "surrogate", "long"],
)
def test_a_malformed_range_fails_alone(path, start, kind, fs):
    fs.pipe("a", b"123")
    arguments = ["a", path, "a"], [0, start, 2], None
    first, error, last = fs.cat_ranges(*arguments)
    assert (first, last) == (b"123", b"3")
    assert isinstance(error, kind)
    with pytest.raises(type(error)):
        fs.cat_ranges(*arguments, on_error="raise")


@pytest.mark.parametrize("sizes", [(4, 70_000, 2000, 260_000), (4 * MIB + 5000,), (8 * MIB + 9, 4)])
def test_cat_ranges_fetches_little_more_than_the_tensors_of_a_checkpoint(sizes, fs):
    fs.pipe("shard", LARGE)
    offsets = [*itertools.takewhile(len(LARGE).__gt__, itertools.accumulate(itertools.cycle(sizes), initial=0))]
    tensors = [*itertools.pairwise([*offsets, len(LARGE)])]
    starts, ends = zip(*random.Random(1).sample(tensors, len(tensors)), strict=True)
    traffic = fs._store._dht._core.session.connections._dialer.wire.traffic
    before = traffic.bytes_received
    assert sum(map(len, fs.cat_ranges(["shard"] * len(tensors), starts, ends))) == len(LARGE)
    assert len(LARGE) < traffic.bytes_received - before < 1.5 * len(LARGE)


def test_cat_ranges_holds_few_bytes_at_a_time_and_skips_the_chunks_in_a_gap(fs, monkeypatch):
    fs.pipe({"dense": LARGE, "sparse": LARGE})
    read = fs._store.read
    reading = []
    loads = []

    async def measured(path, entry, start, size):
        reading.append(size)
        loads.append((path, size, sum(reading)))
        try:
            return await read(path, entry, start, size)
        finally:
            reading.remove(size)

    monkeypatch.setattr(fs._store, "read", measured)
    starts = [*range(0, len(LARGE), MIB // 2), 0, 3 * MIB]
    fs.cat_ranges(["dense"] * (len(starts) - 2) + ["sparse"] * 2, starts, [at + 1 for at in starts], batch_size=1)
    assert max(held for _, _, held in loads) <= 8 * MIB
    assert [size for path, size, _ in loads if path == "sparse"] == [1, 1]


def test_cat_ranges_reads_one_version_of_a_file(fs, monkeypatch):
    fs.pipe("a", b"1" * (4 * MIB))
    read = fs._store.read

    async def then_replace(*arguments):
        data = await read(*arguments)
        if data == b"1":
            await fs._store.write("a", b"2" * (4 * MIB), None, None)
        return data

    monkeypatch.setattr(fs._store, "read", then_replace)
    assert fs.cat_ranges(["a", "/a"], [0, 3 * MIB], [1, 3 * MIB + 1], batch_size=1) == [b"2", b"2"]


@pytest.mark.parametrize(
    ("source", "target", "how", "moved"),
    [
        ("d", "e", {}, {"d/a": "e/a", "d/a2": "e/a2", "d/s/a": "e/s/a", "d/s/": "e/s/"}),
        (["d/s"], ["e"], {}, {"d/s/a": "e/a", "d/s/": "e/"}),
        ("d/s/", "", {}, {"d/s/a": "a", "d/s/": None}),
        ("d/a*", "d/a-old/", {}, {"d/a": "d/a-old/a", "d/a2": "d/a-old/a2"}),
        ("d", "e", {"maxdepth": 1}, {"d/a": "e/a", "d/a2": "e/a2"}),
        ("d/*", "e/", {"recursive": False}, {"d/a": "e/a", "d/a2": "e/a2"}),
        ("d", "e", {"recursive": False}, None),
        ("d/*", "d/s/", {}, None),
        (["d/a", "d/s/a"], "e", {}, None),
        (["d/a", "d/a2"], ["d/a2", "d/a"], {}, None),
        (["d/a", "d/a2", "d/s"], ["/d/a", "e", "d/s"], {}, {"d/a2": "e"}),
        (["d/a", "d/a2"], ["d/a", "d/a"], {}, None),
        ("", "e", {}, None),
    ],
)
def test_a_move_loses_nothing(source, target, how, moved, fs, client, prefix):
    before = {"d/a": b"1", "d/a2": b"2", "d/s/": b"", "d/s/a": b"3"}
    client.put_many({prefix + name: value for name, value in before.items()})
    if moved is None:
        with pytest.raises(OSError):
            fs.mv(source, target, **{"recursive": True, **how})
    else:
        fs.mv(source, target, **{"recursive": True, **how})
    new_names = {name: (moved or {}).get(name, name) for name in before}
    after = {new: before[name] for name, new in new_names.items() if new}
    assert {entry.key.removeprefix(prefix): entry.value for entry in client.iterate_entries(prefix)} == after


def test_move_keeps_concurrent_writes(fs, monkeypatch):
    fs.pipe("d/a", b"old")
    upload = fs._upload

    async def then_write(*arguments):
        await upload(*arguments)
        await fs._pipe({"d/a": b"new", "d/b": b"added"})

    monkeypatch.setattr(fs, "_upload", then_write)
    fs.mv("d", "e", recursive=True)
    assert fs.cat(fs.find("")) == {"d/a": b"new", "d/b": b"added", "e/a": b"old"}


def test_put_creates_few_directories_at_a_time(fs, tmp_path, monkeypatch):
    for number in range(100):
        (tmp_path / str(number)).mkdir()
    running = set()
    counts = []
    run = fs._store.run

    async def counted(path, coroutine):
        task = asyncio.current_task()
        running.add(task)
        counts.append(len(running))
        try:
            return await run(path, coroutine)
        finally:
            running.remove(task)

    monkeypatch.setattr(fs._store, "run", counted)
    fs.put(str(tmp_path), "d", recursive=True)
    assert max(counts) == 16
    assert len(fs.ls("d")) == 100


def test_refusals_change_nothing(fs, options):
    fs.pipe("d/f", b"v")
    for error, call in (
        (FileNotFoundError, lambda: fs.ls("none")),
        (FileNotFoundError, lambda: fs.rm("none")),
        (FileNotFoundError, lambda: fs.open("none", "r+b")),
        (FileNotFoundError, lambda: fs.mkdir("no/parent", create_parents=False)),
        (FileExistsError, lambda: fs.mkdir("d")),
        (FileExistsError, lambda: fs.makedirs("d/f", exist_ok=True)),
        (IsADirectoryError, lambda: fs.open("d")),
        (NotADirectoryError, lambda: fs.rmdir("d/f")),
        (OSError, lambda: fs.rm("d")),
        (OSError, lambda: fs.mv("d", "d/inner", recursive=True)),
        (OSError, lambda: fs.pipe("x" * 2000, b"")),
        (ValueError, lambda: fs.open("d/f", "a+b")),
        (InvalidTTL, lambda: fs.open("d/f", "wb", ttl_seconds=-1)),
        (InvalidRequest, lambda: fsspec.filesystem("dht", ttl=5, **options)),
    ):
        with pytest.raises(error):
            call()
    fs.mv("d/f", "d/")  # It is its own target, which fsspec skips.
    assert fs.find("", withdirs=True) == ["d", "d/f"]
    assert fs.cat("d/f") == b"v"


@pytest.mark.parametrize("call", ["info", "exists", "ls", "find", "glob", "cat", "cat_file", "rm", "rm_file", "mkdir"])
def test_only_keywords_that_cannot_change_a_result_are_ignored(call, fs):
    fs.pipe("f", b"v")
    path = "new" if call == "mkdir" else "f"
    for keyword in ("version", "version_id", "ttl_seconds"):
        with pytest.raises(InvalidRequest, match=keyword):
            getattr(fs, call)(path, **{keyword: 1})
    assert fs.find("", withdirs=True) == ["f"]
    getattr(fs, call)(path, refresh=True, batch_size=4, version_id=None)
    for _ in range(2):
        fs.mkdir("d", exist_ok=True, mode=0o777)


def test_a_failing_cluster_does_not_look_empty(fs, monkeypatch):
    async def fail(*_):
        raise Unavailable("too few replicas")

    monkeypatch.setattr(fs._store._keys, "call_with_retries", fail)
    for call in (fs.exists, fs.isfile, fs.isdir, fs.find, fs.glob, fs.cat, lambda path: list(fs.walk(path))):
        with pytest.raises(OSError, match="too few replicas"):
            call("d")


# --- files are keys


def test_default_ttl_can_be_overridden_per_file(options, client, prefix):
    fs = fsspec.filesystem("dht", ttl_seconds=1000, **options)
    fs.mkdir("d"), fs.pipe("d/large", LARGE[: 2 * MIB]), fs.pipe("d/longer", b"", ttl_seconds=5000)
    with fs.open("d/forever", "wb", ttl_seconds=0):
        pass
    lives = {each["name"]: each["expires"] and round(each["expires"] - each["mtime"], -2) for each in fs.ls("d")}
    assert lives == {"d/large": 1000, "d/longer": 5000, "d/forever": None}
    assert client.get_entry(f"{prefix}d/").expires_ms
    assert client.get(f"{prefix}d/large", consistency="linearizable") == LARGE[: 2 * MIB]


@pytest.mark.parametrize("size", [1, 9 * MIB])
def test_updates_and_moves_keep_the_expiry_time(size, fs):
    fs.pipe("a", LARGE[:size], ttl_seconds=1000)
    expires = fs.info("a")["expires"]
    for mode in ("ab", "r+b"):
        with fs.open("a", mode) as file:
            file.write(b"1")
    fs.mv("a", "b")
    assert fs.find("") == ["b"]
    assert fs.info("b")["expires"] == pytest.approx(expires, abs=60)
    fs.open("b", "ab", ttl_seconds=0).close()
    assert fs.info("b")["expires"] is None


def test_local_mode(tmp_path):
    fs = fsspec.filesystem("dht", connect=str(tmp_path / "state"))
    try:
        fs.pipe("f", LARGE[: 2 * MIB])
        fs.disconnect()
        assert fs.cat("f") == LARGE[: 2 * MIB]
    finally:
        fs.disconnect()


@pytest.mark.skipif(sys.platform != "linux", reason="counts with /proc")
def test_listings_read_no_contents_from_the_disk(tmp_path):
    fs = fsspec.filesystem("dht", connect=str(tmp_path))
    try:
        fs.pipe({f"d/{n}": LARGE[:MIB] for n in range(20)})
        counters = Path(f"/proc/{json.loads((tmp_path / 'dht.open').read_text())['pid']}/io")
        fs.ls("d")  # The node imports what it needs.
        before = int(counters.read_text().split()[1])
        assert fs.du("d") == 20 * MIB
        assert fs.sizes(fs.find("d")) == [MIB] * 20
        assert int(counters.read_text().split()[1]) - before < 10 * MIB
    finally:
        fs.disconnect()


def test_roles_restrict_file_access(tmp_path):
    certs = tmp_path / "certs"
    settings = {"security.certs": str(certs)}
    with LocalCluster(1, tmp_path, storage="memory", settings=settings, identity=certs / "admin.pem") as cluster:
        command = [sys.executable, "-m", "agi.core.dht.cli", "certs", "user", "ada", "--role", "reader"]
        subprocess.run([*command, "--certs", certs], check=True, capture_output=True, timeout=60)
        command[-3:] = "ann", "--role", "own"
        subprocess.run([*command, "--certs", certs], check=True, capture_output=True, timeout=60)
        command[3:] = "--connect", cluster.addresses[0], "--identity", certs / "admin.pem", "access", "set", "own"
        rules = "--read", "files:{user}/", "--write", "files:{user}/"
        subprocess.run([*command, *rules], check=True, capture_output=True, timeout=60)
        admin, ada, ann = (
            fsspec.filesystem("dht", connect=cluster.addresses, identity=certs / f"{name}.pem")
            for name in ("admin", "ada", "ann")
        )
        admin.pipe("f", LARGE[: 2 * MIB])
        assert ada.cat("f") == LARGE[: 2 * MIB]
        assert ada.ls("", detail=False) == ["f"]
        for call in (lambda: ada.pipe("f", b""), lambda: ada.pipe("f", LARGE), lambda: ada.rm("f")):
            with pytest.raises(PermissionError):
                call()
        ann.pipe("ann/large", LARGE[: 2 * MIB])
        ann.rm("ann/large")
        assert not ann.exists("ann")
        ann.makedirs("ann/sub"), ann.makedirs("ann", exist_ok=True), ann.pipe("ann/f", b"1")
        ann.get("ann/", str(tmp_path / "copy"), recursive=True)
        assert ann.info("ann")["type"] == "directory"
        assert (tmp_path / "copy/f").read_bytes() == b"1"
        for call in (ann.cat, ann.info, lambda path: ada.rm(path, recursive=True)):
            with pytest.raises(PermissionError):
                call("f")
        ann.rm("ann", recursive=True)
        assert admin.ls("", detail=False) == ["f"]
        admin.disconnect(), ada.disconnect(), ann.disconnect()


@pytest.mark.parametrize("how", ["fs.open", "fsspec.open", "binary", "async"])
def test_an_exit_stack_discards_a_file_if_an_inner_context_raises(how, fs, options):
    def enter(stack):
        if how == "fs.open":
            file = stack.enter_context(fs.open("f", "w"))
        else:
            file = stack.enter_context(fsspec.open("dht://f", "wb" if how == "binary" else "w", **options))
        file.write(b"half" if how == "binary" else "half")
        stack.callback(lambda: 1 / 0)

    async def save():
        async with contextlib.AsyncExitStack() as stack:
            enter(stack)

    fs.pipe("f", b"old")
    with pytest.raises(ZeroDivisionError), contextlib.ExitStack() as stack:
        asyncio.run(save()) if how == "async" else enter(stack)
    assert fs.cat("f") == b"old"


def test_a_file_that_an_exit_stack_writes_after_an_error_is_stored(fs, options):
    def report():
        with fsspec.open("dht://report", "w", **options) as file:
            file.write("failed")

    with pytest.raises(ZeroDivisionError), contextlib.ExitStack() as stack:
        stack.callback(report)
        stack.callback(lambda: 1 / 0)
    assert fs.cat("report") == b"failed"


def test_a_text_file_is_discarded_by_another_thread(fs):
    file = fs.open("f", "w")
    file.write("half")
    with ThreadPoolExecutor(1) as pool:
        pool.submit(file.__exit__, KeyError, KeyError(), None).result()
    assert file.closed
    assert not fs.exists("f")


@pytest.mark.parametrize("encoding", ["utf-16", "utf-8-sig"])
def test_a_text_file_has_one_byte_order_mark(encoding, fs, options):
    for _ in range(2):
        with (
            fs.open("a", "a", encoding=encoding) as one,
            fsspec.open("dht://b", "a", encoding=encoding, **options) as two,
        ):
            one.write("row"), two.write("row")
    assert fs.cat("a") == fs.cat("b") == "rowrow".encode(encoding)


@pytest.mark.parametrize("how", ["rm", "mv", "pipe"])
def test_the_chunks_of_a_long_key_are_freed(how, fs, client, prefix):
    path = "%" * 330
    fs.pipe(path, bytes(MIB + 1))
    assert leftovers(client, prefix + path)
    getattr(fs, how)(path, *{"rm": [], "mv": ["short"], "pipe": [b"small"]}[how])
    assert not leftovers(client, prefix + path)


@pytest.mark.parametrize("size", [1, MIB + 1])
def test_the_expiry_time_does_not_drift(size, fs):
    fs.pipe("f", bytes(size), ttl_seconds=100)
    expires = fs.info("f")["expires"]
    for mode in ("ab", "r+b") * 2:
        with fs.open("f", mode) as file:
            file.write(b"x")
    fs.mv("f", "g")
    assert fs.info("g")["expires"] == expires


def test_directory_markers_get_the_ttl_of_their_call(fs, client, prefix, tmp_path):
    (tmp_path / "empty").mkdir()
    (tmp_path / "f").touch()
    fs.put(str(tmp_path), "a", recursive=True, ttl_seconds=100)
    fs.copy("a", "b", recursive=True, ttl_seconds=100)
    expiring = {entry.key.removeprefix(prefix): bool(entry.expires_ms) for entry in client.iterate_entries(prefix)}
    assert expiring == {f"{top}/{name}": True for top in "ab" for name in ("", "empty/", "f")}


def test_transfers_ignore_only_tuning_keywords(fs, tmp_path):
    for call in (
        lambda **given: fs.pipe("a", b"1", **given),
        lambda **given: fs.open("a", **given).close(),
        lambda **given: fs.get("a", str(tmp_path / "a"), **given),
        lambda **given: fs.put(str(tmp_path / "a"), "b", **given),
        lambda **given: fs.copy("b", "c", **given),
        lambda **given: fs.mv("c", "d", **given),
    ):
        with pytest.raises(InvalidRequest, match="version_id"):
            call(version_id="1")
        call(version_id=None, max_concurrency=2)
    assert fs.cat("d") == b"1"


def test_relative_options_survive_a_change_of_directory(tmp_path, monkeypatch):
    (tmp_path / "trial").mkdir()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("AGI_DHT_CONNECT", "./state")
    kind = fsspec.get_filesystem_class("dht")
    systems = [kind("./state", identity="me.pem"), kind(connect="./state"), kind()]
    monkeypatch.chdir("trial")
    for each in systems:
        assert pickle.loads(pickle.dumps(each))._shared is kind.from_json(each.to_json())._shared is each._shared
    assert kind(connect="./state")._shared is not systems[1]._shared


def test_a_write_of_4_mib_is_one_retriable_call(fs):
    with fs.open("f", "wb") as file:
        file.write(bytes(4 * MIB))
        assert file._upload._writer is None


@pytest.mark.parametrize("call", ["mv", "cp", "get"])
@pytest.mark.parametrize(
    ("source", "expected"),
    [("run", ["run/x", "run/y"]), ("run/", ["x", "y"]), ("a.csv", ["a.csv"]), ("*.csv", ["a.csv"])],
)
def test_a_top_level_name_is_kept_in_a_target_directory(call, source, expected, fs, tmp_path):
    fs.pipe({"run/x": b"", "run/y": b"", "a.csv": b""})
    target_fs, target = (LocalFileSystem(), f"{tmp_path}/") if call == "get" else (fs, "done/")
    getattr(fs, call)(source, target, recursive=source.startswith("run"))
    assert target_fs.find(target) == [target + name for name in expected]


@pytest.mark.parametrize("before", [{}, {"local": b"old"}])
def test_a_failed_download_leaves_the_local_path_unchanged(before, fs, tmp_path):
    class Replacing(fsspec.Callback):
        def relative_update(self, count=1):
            raise OSError(errno.ESTALE, "replaced after the first block")

    fs.pipe("large", LARGE)
    for name, content in before.items():
        (tmp_path / name).write_bytes(content)
    with pytest.raises(OSError, match="after the first block"):
        fs.get_file("large", str(tmp_path / "local"), callback=Replacing())
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == before


def test_a_download_that_is_cancelled_while_it_opens_leaves_no_file(fs, tmp_path, monkeypatch):
    """A `get` of several files cancels the others when one fails."""
    opening = threading.Event()
    closed = threading.Event()
    opened = threading.Event()
    open_now = Download.open
    close = Download.close

    def open_late(download, path):
        opening.set()
        assert closed.wait(HANG_S)
        open_now(download, path)
        opened.set()

    monkeypatch.setattr(Download, "open", open_late)
    monkeypatch.setattr(Download, "close", lambda download: (close(download), closed.set()))
    fs.pipe("file", b"content")
    getting = asyncio.run_coroutine_threadsafe(fs._get_file("file", str(tmp_path / "local")), fs.loop)
    assert opening.wait(HANG_S)
    assert getting.cancel()
    assert opened.wait(HANG_S)
    assert not list(tmp_path.iterdir())


def test_a_download_reaches_a_temporary_file_that_the_caller_has_open(fs, tmp_path):
    with tempfile.NamedTemporaryFile(dir=tmp_path, buffering=0) as file:
        for content in (b"longer than the next", b"new"):
            fs.pipe("a", content)
            fs.get("a", file.name)
            assert file.seek(0) == 0
            assert file.read() == content
    assert not list(tmp_path.iterdir())


def test_a_download_replaces_a_file_without_disturbing_its_readers(fs, tmp_path):
    fs.pipe("a", b"new")
    local = tmp_path / "local"
    local.write_bytes(b"old content")
    local.chmod(0o640)
    with local.open("rb") as reader:
        fs.get("a", str(local))
        assert reader.read() == b"old content"
    assert local.read_bytes() == b"new"
    assert local.stat().st_mode & 0o777 == 0o640
    link = tmp_path / "link"
    link.hardlink_to(local)
    fs.pipe("a", b"n")
    fs.get("a", str(local))
    assert link.read_bytes() == b"n"
    assert len(list(tmp_path.iterdir())) == 2


def test_two_files_are_not_downloaded_to_one_path(fs, tmp_path):
    fs.pipe({"p/x": b"A", "q/x": b"BB"})
    with pytest.raises(OSError, match="to the same path"):
        fs.get(["p/x", "q/x"], f"{tmp_path}/")


def test_async_code_can_write_in_a_thread(fs):
    async def upload(content, *, fails):
        with fs.open("f", "wb") as file:
            await asyncio.to_thread(file.write, content)
            if fails:
                raise ConnectionError
            await asyncio.to_thread(file.commit)

    asyncio.run(upload(b"good", fails=False))
    with pytest.raises(ConnectionError):
        asyncio.run(upload(b"part", fails=True))
    assert fs.cat("f") == b"good"


@pytest.mark.parametrize("url", ["dht://", "dht:///"])
def test_a_move_to_the_url_of_the_root(url, fs):
    fs.pipe("d/e/x", b"")
    fs.mv("dht://d/e", url, recursive=True)
    assert fs.find("") == ["e/x"]


def test_a_move_onto_a_file_copies_nothing(fs):
    files = {"d/a": b"1", "d/e/b": b"2", "file": b"3"}
    fs.pipe(files)
    with pytest.raises(FileExistsError):
        fs.mv("d", "file", recursive=True)
    assert fs.cat(fs.find("")) == files


def test_a_transaction_leaves_forked_workers_alone(fs):
    def work():
        with fs.open("worker", "wb") as own:
            own.write(b"shard")
        with pytest.raises(OSError, match="only by the process that opened it"), inherited:
            inherited.write(b"lost")

    with fs.transaction:
        inherited = fs.open("parent", "wb")
        worker = multiprocessing.get_context("fork").Process(target=work, daemon=True)
        worker.start()
        worker.join(30)
        assert worker.exitcode == 0
        assert fs.find("") == ["worker"]
    assert fs.cat(fs.find("")) == {"parent": b"", "worker": b"shard"}


def test_transfers_work_at_exit(fs, options, tmp_path):
    (tmp_path / "up").write_bytes(b"state")
    program = f"""
import atexit, fsspec
import agi.core.dht.integrations.fsspec
fs = fsspec.filesystem("dht", **{options!r})
atexit.register(fs.get, "f", {str(tmp_path / "down")!r})
atexit.register(fs.put, {str(tmp_path / "up")!r}, "f")
"""
    if sys.version_info >= (3, 12):  # It cannot start the client's thread at exit.
        program += "fs.exists('f')"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=True)
    assert not done.stderr
    assert (tmp_path / "down").read_bytes() == fs.cat("f") == b"state"


def test_an_exit_handler_may_be_older_than_the_import_of_fsspec(fs, options):
    program = f"""
import atexit
from agi.core.dht import DHTClient
atexit.register(lambda: fs.mv("draft", "final"))
atexit.register(lambda: fs.pipe("draft", b"last"))
from agi.core.dht.integrations.fsspec import DHTFileSystem
fs = DHTFileSystem(**{options!r})
fs.pipe("draft", b"first")
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=True)
    assert not done.stderr
    assert fs.cat(fs.find("")) == {"final": b"last"}


def test_commit_returns_only_if_the_file_is_stored(fs):
    winner, loser, discarded = (fs.open("f", "xb") for _ in range(3))
    winner.commit()
    winner.commit()
    with pytest.raises(FileExistsError):
        loser.commit()
    with discarded:
        discarded.discard()
    for file in (loser, discarded):
        with pytest.raises(OSError, match="write it again"):
            file.commit()
    with fs.transaction:
        fs.open("g", "wb").discard()
    assert fs.find("") == ["f"]


def test_the_longest_key_is_an_ordinary_file(fs, prefix):
    path = "d/\u00e9".ljust(1023 - len(prefix), "a")
    assert not fs.exists(path)
    with pytest.raises(FileNotFoundError):
        fs.rm(path)
    fs.pipe("f", b"1")
    fs.copy("f", path)
    assert fs.ls(path, detail=False) == fs.ls("d", detail=False) == [path]
    fs.rm(path, recursive=True)
    assert fs.find("") == ["f"]


@pytest.mark.parametrize("size", [1, len(LARGE)])
def test_writing_a_file_needs_no_scan(size, fs, options, tmp_path):
    """A scan reaches every node, and fails if any range of keys lacks a quorum."""
    local = tmp_path / "f"
    data = LARGE[:size]
    local.write_bytes(data)
    fs.pipe("first", b"")  # The first use of a prefix in a cluster looks for the keys of early versions.
    with mock.patch.object(scan, "Scan", wraps=scan.Scan) as scans:
        for mode in ("xb", "wb", "ab", "r+b"):
            with fsspec.open("dht://new/f", mode, **options) as file:
                file.write(data)
        fs.pipe("new/f", data), fs.put_file(str(local), "new/f")
        assert not scans.called
        assert fs.ls("new")
        assert scans.called


def test_only_a_name_that_may_be_an_implicit_directory_needs_a_scan(fs, tmp_path):
    local = tmp_path / "f"
    local.write_bytes(b"new")
    fs.pipe({"old": b"", "other": b"", "implicit/a": b""}), fs.mkdir("made")
    with mock.patch.object(scan, "scan_page", side_effect=InvalidRequest("no scans")):  # An error that is not retried.
        for target in ("old", "made", "slash/"):
            fs.put(str(local), target)
        fs.put([str(local)], ["listed"]), fs.copy("old", "other"), fs.mv("other", "made"), fs.cp_file("old", "copy")
        fs.get("old", str(tmp_path / "back")), fs.rm("old")
        assert fs.exists("made")
        assert (tmp_path / "back").read_bytes() == b"new"
        with pytest.raises(OSError, match="no scans"):
            fs.put(str(local), "implicit")
    fs.put(str(local), "implicit")
    assert fs.find("") == ["copy", "implicit/a", "implicit/f", "listed", "made/f", "made/other", "slash/f"]


def test_a_file_hides_a_directory_of_its_name_unless_a_transfer_is_recursive(fs):
    fs.pipe({"both": b"file", "both/a": b"", "tree/b": b"b"})
    with pytest.raises(IsADirectoryError):
        fs.mv("both/", "moved")
    fs.copy("both", "copy"), fs.copy("tree/b", "both"), fs.copy("tree", "both", recursive=True)
    assert fs.cat(["copy", "both", "both/tree/b"]) == {"copy": b"file", "both": b"b", "both/tree/b": b"b"}


def test_an_unclosed_file_replaces_the_old_content_only_if_it_has_any(fs, options):
    cases = {
        f"{mode}-{ending}-{text}": text
        for mode in ("w", "wb", "w+", "w+b")
        for ending in ("gc", "exit")
        for text in ("", "new")
    }
    fs.pipe(dict.fromkeys(cases, b"old"))
    program = f"""
import fsspec
fs, kept = fsspec.filesystem("dht", **{options!r}), []
for name in {[*cases]}:
    mode, ending, text = name.split("-")
    kept.append(fs.open(name, mode))
    kept[-1].write(text.encode() if "b" in mode else text)
    kept[-1].seek(0) if "+" in mode else None
    kept.pop() if ending == "gc" else None
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=100)
    assert fs.cat([*cases]) == {name: text.encode() or b"old" for name, text in cases.items()}


def test_a_file_is_closed_while_other_threads_open_files(fs):
    """The profiler stands in for a thread switch at each call."""
    file = fs.open("f", "wb")
    others = []

    def switch(_frame, event, _argument):
        if event == "call":
            others.append(fs.open("other", "wb", autocommit=False))

    file.write(b"new")
    sys.setprofile(switch)
    try:
        file.close()
    finally:
        sys.setprofile(None)
        for other in others:
            other.discard()
    assert fs.cat("f") == b"new"


@pytest.mark.parametrize("cache_type", ["readahead", "none", "bytes"])
def test_lines_and_small_reads_agree_with_a_file_in_memory(fs, prefix, cache_type):
    rng = random.Random(cache_type)
    content = b"\n".join(rng.randbytes(rng.choice((0, 3, 80, 80, 70_000))) for _ in range(120))
    fs.pipe(path := f"{prefix}/lines", content)
    model = io.BytesIO(content)
    with fs.open(path, cache_type=cache_type, block_size=100_000) as file:
        for _ in range(1500):
            size = rng.choice((0, 1, 100, 4095, 40_000))
            name, *arguments = rng.choice(
                [
                    *[("readline",)] * 4,
                    ("readline", size),
                    ("read", size),
                    ("seek", rng.randrange(len(content) + 10)),
                    ("seek", max(0, model.tell() - size)),
                ]
            )
            assert getattr(file, name)(*arguments) == getattr(model, name)(*arguments), (name, arguments)
            assert file.tell() == model.tell()
            if rng.random() < 0.1:
                ahead = file.peek()
                assert content[model.tell() :].startswith(ahead)
                assert ahead or model.tell() >= len(content)
        file.seek(5)
        file.readline()
        assert pickle.loads(pickle.dumps(file)).tell() == file.tell()
    for call in (file.readline, file.peek, lambda: file.read(1)):
        with pytest.raises(ValueError, match="closed"):
            call()


@contextlib.contextmanager
def _handler_at(point, handler):
    """Calls `handler` at one of the points where Python may run a signal handler: at the start of a function, or after
    a built-in one. Yields a list that is empty if the block had fewer points."""
    points = itertools.count()
    reached = []

    def profile(frame, event, argument):
        is_in_file = frame.f_globals["__name__"] == ReadingFile.__module__
        if is_in_file and event in ("call", "c_return") and next(points) == point:
            reached.append(point)
            handler()

    sys.setprofile(profile)
    try:
        yield reached
    finally:
        sys.setprofile(None)


@pytest.mark.parametrize("call", [("read", 100), ("readline",), ("peek",)], ids=lambda call: call[0])
@pytest.mark.parametrize("start", [0, 1000, WINDOW_BYTES - 10, WINDOW_BYTES])
@pytest.mark.parametrize("raises", [False, True])
def test_a_signal_handler_neither_ends_a_file_early_nor_skips_a_window(fs, prefix, call, start, raises):
    content = b"".join(b"%099d\n" % number for number in range(1000))
    fs.pipe(path := f"{prefix}/lines", content)
    name, *arguments = call

    def handler():
        if raises:
            raise KeyboardInterrupt
        position = file.tell()
        file.seek(90_000)
        assert file.read(100) == content[90_000:90_100]
        file.seek(position)

    with fs.open(path) as file:
        for point in itertools.count():
            file.seek(90_000)
            file.seek(0)
            file.read(min(start, 1))
            file.seek(start)
            data = None
            with contextlib.suppress(KeyboardInterrupt), _handler_at(point, handler) as reached:
                data = getattr(file, name)(*arguments)
            if data is None:
                assert start <= file.tell() <= start + 100
            elif name == "peek":
                assert (data, file.tell()) == (content[start : start + max(1, len(data))], start)
            else:
                assert data == getattr(io.BytesIO(content[start:]), name)(*arguments)
                assert file.tell() == start + len(data)
            if not reached:
                break
    assert point > 0


@pytest.mark.parametrize(
    "name", ["../bob/notes", "own/../../bob/notes", "/../bob//notes", "../bob", "../*/notes", ".."]
)
def test_a_name_cannot_leave_the_root_of_a_mapper_or_directory(fs, name, tmp_path):
    files = {"users/ann/own/notes": b"ann", "users/bob/notes": b"bob"}
    fs.pipe(files)
    local = tmp_path / "local"
    local.write_bytes(b"local")
    home = DirFileSystem("users/ann", fs)
    mapper = fsspec.FSMap("users/ann", fs)
    of_name = "cat cat_file info ls find glob du size open touch mkdir makedirs rmdir rm rm_file isfile isdir exists"
    calls = [(getattr(home, method), name) for method in of_name.split()]
    calls += [(home.pipe, name, b""), (home.pipe_file, name, b""), (home.open, name, "wb"), (home.rm, name, True)]
    calls += [(method, name, str(local)) for method in (home.get, home.get_file)]
    calls += [(method, str(local), name) for method in (home.put, home.put_file)]
    for method in home.copy, home.cp_file, home.mv:
        calls += [(method, name, "taken"), (method, "own/notes", name)]
    calls += [(mapper.__getitem__, name), (mapper.__contains__, name), (mapper.__setitem__, name, b"")]
    calls += [(mapper.getitems, [name]), (mapper.setitems, {name: b""}), (mapper.delitems, [name])]
    calls += [(mapper.__delitem__, name), (fs.cat_ranges, [f"users/ann/{name}"], [0], [1], None, None, "raise")]
    for call, *arguments in calls:
        with pytest.raises(ValueError, match=r"'\.\.' part"):
            call(*arguments)
    assert fs.cat(fs.find("")) == files
    assert local.read_bytes() == b"local"


def test_two_dots_are_fine_within_a_name_and_in_a_local_path(fs, tmp_path, monkeypatch):
    (tmp_path / "here").mkdir()
    (tmp_path / "data").mkdir()
    (tmp_path / "data/..a..").write_bytes(b"a")
    monkeypatch.chdir(tmp_path / "here")
    fs.put("../data", "./tree", recursive=True)
    fs.put("../data/..a..", "single/")
    fs.get("tree", "../copy", recursive=True)
    assert fs.find("") == ["single/..a..", "tree/..a.."]
    assert (tmp_path / "copy/..a..").read_bytes() == b"a"
