"""Whether a file is stored or dropped: each way to open and wrap it, by each way to end, with and without an earlier
file. A new case belongs in these tables."""

from __future__ import annotations

import codecs
import gc
import gzip
import io
import threading
import zipfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, nullcontext, suppress
from functools import partial
from itertools import product
from unittest import mock

import fsspec
import pandas
import pyarrow.parquet
import pytest

STORED = "stored"
DROPPED = "dropped"
CREATED_EMPTY = "created empty, but replaces nothing"
FRAME = pandas.DataFrame({"new": [1]})


class Failure(BaseException):
    """Like an interrupt, it passes the libraries' own handlers."""


def fs():
    return fsspec.filesystem("dht")


BINARY = {
    "fs.open": lambda url: fs().open(url, "wb"),
    "fs.open to append": lambda url: fs().open(url, "ab"),
    "fs.open for random access": lambda url: fs().open(url, "w+b"),
    "fsspec.open": lambda url: fsspec.open(url, "wb"),
    "fsspec.open_files": lambda url: fsspec.open_files([url], "wb"),
    "fsspec.open().open": lambda url: fsspec.open(url, "wb").open(),
}
LAYERED = {
    "fs.open for text": lambda url: fs().open(url, "w"),
    "fs.open with gzip": lambda url: fs().open(url, "wb", compression="gzip"),
    "fsspec.open for text": lambda url: fsspec.open(url, "w"),
    "fsspec.open for text with gzip": lambda url: fsspec.open(url, "w", compression="gzip"),
}
WRAPPERS = {
    "nothing": nullcontext,
    "closing": closing,
    "codecs": codecs.getwriter("utf-8"),
    "text": io.TextIOWrapper,
    "buffer": io.BufferedWriter,
    "gzip": partial(gzip.open, mode="wb"),
}


def only(file):
    return file[0] if isinstance(file, list) else file


def write(file):
    file.write("new" if isinstance(file, io.TextIOBase | codecs.StreamWriter) else b"new")
    return file


def fail(*_):
    raise Failure


def unentered(make):
    file = only(make())
    return file.open() if isinstance(file, fsspec.core.OpenFile) else file


def left_open(make, wrap):
    return write(wrap(unentered(make)).__enter__())


def block(make, wrap, then=lambda: None):
    with make() as file, wrap(only(file)) as wrapper:
        write(wrapper)
        then()


def failure_after_a_collected_wrapper(make, wrap):
    with make() as file:
        write(wrap(only(file)).__enter__())
        fail()


def failure_caught_inside_the_block(make, wrap):
    with make() as file, suppress(Failure), wrap(only(file)) as wrapper:
        fail(write(wrapper))
    return file  # Only the block can store it, and not its finalizer.


def failed_exit_stack(make, wrap):
    with ExitStack() as stack:
        fail(write(stack.enter_context(wrap(only(stack.enter_context(make()))))))


def block_in_a_handler(make, wrap):
    try:
        fail()
    except Failure:
        block(make, wrap)


def block_in_a_failed_exit(make, wrap):
    with ExitStack() as stack:
        fail(stack.callback(block, make, wrap))


def closed_generator(make, wrap):
    def sink():
        with make() as file, wrap(only(file)) as wrapper:
            yield write(wrapper)

    with closing(sink()) as rows:
        return next(rows)


def closed_by_another_failed_block(make, wrap):
    @contextmanager
    def tracked():
        file = left_open(make, wrap)
        try:
            yield
        finally:
            file.close()

    with tracked():
        fail()


def closed_by_a_thread(make, wrap):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(left_open(make, wrap).close).result(60)


def transaction(make, wrap, then=lambda: None):
    with fs().transaction:
        block(make, wrap)
        then()


ENDINGS = {
    "block": (block, STORED),
    "failed block": (partial(block, then=fail), DROPPED),
    "failure after a collected wrapper": (failure_after_a_collected_wrapper, DROPPED),
    "failure caught inside the block": (failure_caught_inside_the_block, STORED),
    "failed exit stack": (failed_exit_stack, DROPPED),
    "block in a handler": (block_in_a_handler, STORED),
    "block in a failed exit": (block_in_a_failed_exit, STORED),
    "closed generator": (closed_generator, STORED),
    "closed": (lambda make, wrap: left_open(make, wrap).close(), STORED),
    "closed by another failed block": (closed_by_another_failed_block, STORED),
    "closed by a thread": (closed_by_a_thread, STORED),
    "abandoned": (lambda make, wrap: left_open(make, wrap) and None, STORED),
    "transaction": (transaction, STORED),
    "failed transaction": (partial(transaction, then=fail), DROPPED),
}


def file_cases(end, expected):
    for opener, wrapper in (*product(BINARY, WRAPPERS), *product(LAYERED, ("nothing", "closing"))):
        make = (BINARY | LAYERED)[opener]
        wrap = WRAPPERS[wrapper]
        yield f"{opener} in {wrapper}", lambda url, make=make, wrap=wrap: end(partial(make, url), wrap), expected


def interrupted(owner, method, save):
    def run(url):
        with mock.patch.object(owner, method, lambda *_, **__: fail()):
            save(url)

    return run


def workbook_cases(engine, save):
    def filled(url):
        writer = pandas.ExcelWriter(url, engine=engine)
        FRAME.to_excel(writer)
        return writer

    def in_block(make, then, url):
        with make(url):
            then()

    to_excel = partial(FRAME.to_excel, engine=engine)
    return [
        ("to_excel.xlsx", to_excel, STORED),
        ("failed in a cell.xlsx", interrupted(pandas.ExcelWriter, "_value_with_fmt", to_excel), DROPPED),
        ("failed in the archive.xlsx", interrupted(zipfile.ZipFile, "write", to_excel), DROPPED),
        ("block.xlsx", partial(in_block, filled, list), STORED),
        ("failed block.xlsx", partial(in_block, filled, fail), DROPPED),
        ("failed empty block.xlsx", partial(in_block, partial(pandas.ExcelWriter, engine=engine), fail), DROPPED),
        ("closed.xlsx", lambda url: filled(url).close(), STORED),
        ("failed close.xlsx", interrupted(zipfile.ZipFile, "write", lambda url: filled(url).close()), DROPPED),
        ("saved.xlsx", lambda url: save(filled(url)), STORED),
        ("never saved.xlsx", lambda url: filled(url) and None, DROPPED),
    ]


def failed_parquet_writer(url):
    table = pyarrow.table(FRAME)
    with pyarrow.parquet.ParquetWriter(url, table.schema, filesystem=fs()) as writer:
        fail(writer.write_table(table))


TABLE = {name: [*file_cases(*row)] for name, row in ENDINGS.items()} | {
    "xlsxwriter": workbook_cases("xlsxwriter", lambda writer: writer.book.close()),
    "openpyxl": workbook_cases("openpyxl", lambda writer: writer._save()),
    "others": [
        *((f"table.csv{suffix}", FRAME.to_csv, STORED) for suffix in ("", ".gz", ".zip")),
        ("failed.csv.zip", interrupted(zipfile.ZipFile, "writestr", FRAME.to_csv), DROPPED),
        ("failed.csv.gz", interrupted(gzip.GzipFile, "_write_gzip_header", FRAME.to_csv), DROPPED),
        ("table.parquet", FRAME.to_parquet, STORED),
        ("failed.parquet", interrupted(pyarrow.parquet.ParquetWriter, "write_table", FRAME.to_parquet), DROPPED),
        ("failed writer.parquet", failed_parquet_writer, DROPPED),
        ("entered but never exited", lambda url: write(fs().open(url, "w").__enter__()) and None, STORED),
        ("discarded", lambda url: write(fs().open(url, "wb")).discard(), DROPPED),
        ("uncommitted", lambda url: write(fs().open(url, "wb", autocommit=False)).close(), DROPPED),
        ("abandoned empty", lambda url: fs().open(url, "wb") and None, CREATED_EMPTY),
    ],
}


def outcome(url, earlier):
    data = fs().cat(url) if fs().isfile(url) else None
    if data == earlier:
        return DROPPED
    data = data.removeprefix(b"old")
    if data.startswith(b"\x1f\x8b"):
        data = gzip.decompress(data)
    elif data.startswith(b"PK"):
        with zipfile.ZipFile(io.BytesIO(data)) as archive:
            data = b"".join(map(archive.read, archive.namelist()))
    return STORED if b"new" in data else data or CREATED_EMPTY


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")  # Archives outlive their dropped files.
@pytest.mark.parametrize("earlier", [b"old", None])
@pytest.mark.parametrize("group", TABLE)
def test_a_file_is_stored_or_dropped(group, earlier, nodes, prefix, monkeypatch):
    monkeypatch.setenv("AGI_DHT_CONNECT", nodes)
    root = f"dht://{prefix[:-1]}/"
    kept_alive = []
    expected = {}
    for name, run, result in TABLE[group]:
        expected[name] = DROPPED if earlier and result == CREATED_EMPTY else result
        if earlier:
            fs().pipe(root + name, earlier)
        with suppress(Failure, IndexError):  # openpyxl raises the latter for a workbook without a sheet.
            kept_alive.append(run(root + name))
    gc.collect()
    for thread in threading.enumerate():
        if thread.name == "dht-close":
            thread.join(60)
    assert {name: outcome(root + name, earlier) for name in expected} == expected


@pytest.mark.parametrize("opener", [BINARY["fs.open"], BINARY["fsspec.open"], LAYERED["fs.open for text"]])
def test_a_block_that_fails_after_a_close_causes_one_warning(opener, nodes, prefix, monkeypatch, caplog):
    monkeypatch.setenv("AGI_DHT_CONNECT", nodes)
    url = f"dht://{prefix[:-1]}/file"
    with suppress(Failure), opener(url) as file:
        file.close()
        raise Failure
    assert fs().isfile(url)
    assert caplog.text.count("may be incomplete") == 1


@pytest.mark.parametrize("enter", [fsspec.core.OpenFile.__enter__, fsspec.core.OpenFile.open])
def test_a_file_that_fsspec_cannot_wrap_replaces_nothing(enter, nodes, prefix, monkeypatch):
    monkeypatch.setenv("AGI_DHT_CONNECT", nodes)
    url = f"dht://{prefix[:-1]}/file"
    fs().pipe(url, b"old")
    with pytest.raises(LookupError):
        enter(fsspec.open(url, "w", encoding="utf-9"))
    gc.collect()
    assert fs().cat(url) == b"old"


def test_caches_see_a_replaced_file_and_created_parents_stay(nodes, prefix, monkeypatch):
    monkeypatch.setenv("AGI_DHT_CONNECT", nodes)
    root = f"dht://{prefix[:-1]}"
    tags = set()
    for _ in range(2):
        fs().pipe(f"{root}/file", b"same")
        tags.add(fs().info(f"{root}/file")["ETag"])
    with fs().open(f"{root}/file", default_cache="none") as file:
        assert len(tags) == 2
        assert file.read() == b"same"
    fs().mkdir(f"{root}/a/b/c")
    fs().rmdir(f"{root}/a/b/c")
    fs().rmdir(f"{root}/a/b")
    assert fs().isdir(f"{root}/a")
