"""Databases, cursors and write batches. As in rocksdict, a database closes when its last family or cursor is gone.

Every call holds a reference to the database, so another thread's `close` cannot free it meanwhile.
"""

from __future__ import annotations

import copy
import os
import struct
from collections.abc import Callable, Collection, Iterator, Mapping
from ctypes import byref, c_char_p, c_size_t, c_void_p
from functools import partial
from pathlib import Path
from typing import Any

from agi.core.dht.storage.directory_kinds import STORE_SETTINGS
from agi.core.dht.storage.rocksdb.c_api.calls import Owned, RocksDBError, fallible, free, function, take_text
from agi.core.dht.storage.rocksdb.c_api.options import (
    CompactOptions,
    FlushOptions,
    Options,
    ReadOptions,
    WriteOptions,
    pointers,
)
from agi.core.dht.storage.rocksdb.manifest import varint

_open = fallible("open_column_families", "ptr str int ptr ptr ptr", "ptr", slow=True)
_open_read_only = fallible("open_for_read_only_column_families", "ptr str int ptr ptr ptr bool", "ptr", slow=True)
_list_families = fallible("list_column_families", "ptr str ptr", "strs")
_create_family = fallible("create_column_family", "ptr ptr str", "ptr")
_family_id = function("column_family_handle_get_id", "ptr", "int")
_cancel = function("cancel_all_background_work", "ptr bool", slow=True)
_get = function("get_cf", "ptr ptr ptr str size ptr ptr", "bytes")
_get_without_gil = function("get_cf", "ptr ptr ptr str size ptr ptr", "bytes", slow=True)
_new_batch = function("writebatch_create_from", "str size", "ptr")
_destroy_batch = function("writebatch_destroy", "ptr")
_write = fallible("write", "ptr ptr ptr")
_flush = fallible("flush_cf", "ptr ptr ptr", slow=True)
_flush_wal = fallible("flush_wal", "ptr bool", slow=True)
_compact = function("compact_range_cf_opt", "ptr ptr ptr str size str size", slow=True)
_set_options = fallible("set_options_cf", "ptr ptr int ptr ptr")
_valid = function("iter_valid", "ptr", "bool")
_key = function("iter_key", "ptr ptr", "bytes")
_value = function("iter_value", "ptr ptr", "bytes")
_next = function("iter_next", "ptr")
_prev = function("iter_prev", "ptr")
_status = fallible("iter_get_error", "ptr")

_READ = ReadOptions()
_WRITE = WriteOptions()

# The tags of a batch's entries (`ValueType` in RocksDB's db/dbformat.h). A family's id follows the last three.
_PUT = b"\x01"
_DELETE = b"\x00"
_DELETE_RANGE = b"\x0f"
_FAMILY_PUT = b"\x05"
_FAMILY_DELETE = b"\x04"
_FAMILY_DELETE_RANGE = b"\x0e"

_BATCH_HEADER = struct.Struct("<8xI")
_SHORT = 1024
_LENGTHS = [varint(length) for length in range(_SHORT)]


class DbClosedError(Exception):
    pass


class WriteBatch:
    """Is encoded here in the format of the write-ahead log, which saves a foreign call for each entry. `family` is an
    encoded id, or empty for the default family."""

    def __init__(self, raw_mode: bool = True) -> None:
        assert raw_mode, "keys and values must be bytes"
        self._entries: list[bytes] = []

    def __len__(self) -> int:
        return len(self._entries)

    def size_in_bytes(self) -> int:
        return _BATCH_HEADER.size + sum(map(len, self._entries))

    def put(self, key: bytes, value: bytes, family: bytes = b"") -> None:
        tag = _FAMILY_PUT if family else _PUT
        if len(key) < _SHORT and len(value) < _SHORT:
            self._entries.append(b"".join((tag, family, _LENGTHS[len(key)], key, _LENGTHS[len(value)], value)))
        else:
            self._add(tag + family, key, value)

    def delete(self, key: bytes, family: bytes = b"") -> None:
        self._add(_FAMILY_DELETE + family if family else _DELETE, key)

    def delete_range(self, start: bytes, end: bytes, family: bytes = b"") -> None:
        self._add(_FAMILY_DELETE_RANGE + family if family else _DELETE_RANGE, start, end)

    def _add(self, head: bytes, *strings: bytes) -> None:
        self._entries.append(head + b"".join([varint(len(each)) + each for each in strings]))

    def encode(self) -> bytes:
        return _BATCH_HEADER.pack(len(self)) + b"".join(self._entries)


class Cursor(Owned):
    def seek(self, key: bytes) -> None:
        function("iter_seek", "ptr str size")(self, key, len(key))

    def seek_for_prev(self, key: bytes) -> None:
        function("iter_seek_for_prev", "ptr str size")(self, key, len(key))

    def seek_to_last(self) -> None:
        function("iter_seek_to_last", "ptr")(self)

    def valid(self) -> bool:
        return bool(_valid(self))

    def next(self) -> None:
        if _valid(self):
            _next(self)

    def prev(self) -> None:
        if _valid(self):
            _prev(self)

    def key(self) -> bytes | None:
        size = c_size_t()
        return _key(self, byref(size))[: size.value] if _valid(self) else None

    def status(self) -> None:
        try:
            _status(self)
        finally:
            del self  # A traceback must not keep the database open.


def _close(handles: Mapping[str, c_void_p], pointer: int) -> None:
    _cancel(pointer, True)
    for handle in handles.values():
        function("column_family_handle_destroy", "ptr")(handle)
    function("close", "ptr", slow=True)(pointer)


def _strings(texts: Collection[str]) -> Any:
    return (c_char_p * len(texts))(*map(str.encode, texts))


class Rdict:
    """One column family of an open database."""

    def __init__(
        self, path: str, options: Options, column_families: Mapping[str, Options] | None = None, access_type: str = ""
    ) -> None:
        Path(path).mkdir(parents=True, exist_ok=True)
        # This file marks a directory as a store that has been used.
        Path(path, STORE_SETTINGS).write_text('{"raw_mode":true,"prefix_extractors":{}}')
        families = {"default": options, **(column_families or {})}
        handles = (c_void_p * len(families))()
        given = options, os.fsencode(path), len(families), _strings(families), pointers([*families.values()]), handles
        self._read_only = bool(access_type)
        pointer = _open_read_only(*given, False) if self._read_only else _open(*given)
        self._handles = dict(zip(families, map(c_void_p, handles), strict=True))
        self._owned: Owned | None = Owned(pointer, partial(_close, self._handles))
        self._name = "default"
        self._family = self._handles["default"]

    @property
    def _db(self) -> Owned:
        if (owned := self._owned) is None:
            raise DbClosedError("DB instance already closed")
        return owned

    @staticmethod
    def list_cf(path: str) -> list[str]:
        count = c_size_t()
        names = _list_families(Options(), os.fsencode(path), byref(count))
        found = [name.decode() for name in names[: count.value]]
        function("list_column_families_destroy", "ptr size")(names, count)
        return found

    def get_column_family(self, name: str) -> Rdict:
        family = copy.copy(self)
        family._name = name
        family._family = self._handles[name]
        return family

    def get_column_family_handle(self, name: str) -> bytes:
        _held = self._db  # This keeps the handle valid.
        number = _family_id(self._handles[name])
        return varint(number) if number else b""

    def create_column_family(self, name: str, options: Options) -> Rdict:
        self._handles[name] = c_void_p(_create_family(self._db, options, name.encode()))
        return self.get_column_family(name)

    def get(self, key: bytes | list[bytes], read_opt: ReadOptions | None = None) -> Any:
        """Returns a key's value or None, or a list of those. As in rocksdict, only a list releases the GIL."""
        if isinstance(key, list):
            return [self._read(_get_without_gil, each, read_opt) for each in key]
        return self._read(_get, key, read_opt)

    def _read(self, get: Callable[..., Any], key: bytes, read_opt: ReadOptions | None) -> bytes | None:
        size = c_size_t()
        error = c_void_p()
        found = get(self._db, read_opt or _READ, self._family, key, len(key), byref(size), byref(error))
        if found:
            value: bytes = found[: size.value]
            free(found)
            return value
        if error:
            raise RocksDBError(take_text(error))
        return None

    def put(self, key: bytes, value: bytes) -> None:
        batch = WriteBatch()
        batch.put(key, value, self.get_column_family_handle(self._name))
        self.write(batch)

    def delete(self, key: bytes) -> None:
        batch = WriteBatch()
        batch.delete(key, self.get_column_family_handle(self._name))
        self.write(batch)

    __getitem__ = get
    __setitem__ = put

    def write(self, batch: WriteBatch) -> None:
        encoded = batch.encode()
        pointer = _new_batch(encoded, len(encoded))
        try:
            _write(self._db, _WRITE, pointer)
        finally:
            _destroy_batch(pointer)

    def iter(self, read_opt: ReadOptions | None = None) -> Cursor:
        db = self._db
        pointer = function("create_iterator_cf", "ptr ptr ptr", "ptr")(db, read_opt or _READ, self._family)
        return Cursor(pointer, function("iter_destroy", "ptr"), db, read_opt)

    def items(
        self, backwards: bool = False, from_key: bytes | None = None, read_opt: ReadOptions | None = None
    ) -> Iterator[tuple[bytes, bytes]]:
        """Ends silently at an error, as in rocksdict."""
        cursor = self.iter(read_opt)
        if not backwards:
            cursor.seek(from_key or b"")
        elif from_key is None:
            cursor.seek_to_last()
        else:
            cursor.seek_for_prev(from_key)
        step = _prev if backwards else _next
        pointer = cursor._as_parameter_
        size = c_size_t()
        size_out = byref(size)
        while _valid(pointer):
            yield _key(pointer, size_out)[: size.value], _value(pointer, size_out)[: size.value]
            step(pointer)

    def keys(self) -> Iterator[bytes]:
        return (key for key, _ in self.items())

    def flush(self, wait: bool = True) -> None:
        options = FlushOptions()
        options.set_wait(wait)
        _flush(self._db, options, self._family)

    def flush_wal(self, sync: bool = True) -> None:
        _flush_wal(self._db, sync)

    def compact_range(self, first: bytes | None, last: bytes | None, options: CompactOptions | None = None) -> None:
        _compact(self._db, self._family, options or CompactOptions(), first, len(first or b""), last, len(last or b""))

    def cancel_all_background(self, wait: bool) -> None:
        _cancel(self._db, wait)

    def set_options(self, options: Mapping[str, str]) -> None:
        _set_options(self._db, self._family, len(options), _strings(options), _strings(options.values()))

    def property_value(self, name: str) -> str | None:
        text = function("property_value_cf", "ptr ptr str", "ptr")(self._db, self._family, name.encode())
        return take_text(text) if text else None

    def property_int_value(self, name: str) -> int | None:
        text = self.property_value(name)
        return None if text is None else int(text)

    def latest_sequence_number(self) -> int:
        return int(function("get_latest_sequence_number", "ptr", "u64")(self._db))

    def live_files(self) -> list[dict[str, Any]]:
        files = Owned(function("livefiles", "ptr", "ptr")(self._db), function("livefiles_destroy", "ptr"))
        size = c_size_t()

        def key(name: str, index: int) -> Any:
            return function(f"livefiles_{name}", "ptr int ptr", "bytes")(files, index, byref(size))[: size.value]

        return [
            {
                "name": function("livefiles_name", "ptr int", "str")(files, index).decode(),
                "level": function("livefiles_level", "ptr int", "int")(files, index),
                "size": function("livefiles_size", "ptr int", "size")(files, index),
                "start_key": key("smallestkey", index),
                "end_key": key("largestkey", index),
            }
            for index in range(function("livefiles_count", "ptr", "int")(files))
        ]

    def close(self) -> None:
        try:
            if not self._read_only:
                try:
                    self.flush_wal()
                finally:
                    self.flush()
        finally:
            self._owned = None
