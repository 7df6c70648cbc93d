"""A shared-memory hash table that a node writes, and that clients on the same host read without a request.

The table is lock-free. Each entry starts with a checksum of its contents, seeded with the hash of its key. A torn or
overwritten entry fails the checksum, and readers treat it as a miss.

Layout, in 8-byte words with native byte order:

    page    4096 bytes: the words HEAD to PREFIXES_SIZE, and from PREFIXES_AT on the prefixes as a MessagePack list
    slots   2^n words: 0, or the upper 16 bits of a key's hash and its entry's offset in units of 16 bytes
    ring    a ring buffer of entries, in which new ones overwrite the oldest
    entry   checksum, expiry time or 0, key length, value length; key, value

Expiry times are in nanoseconds of CLOCK_BOOTTIME, which keeps running during suspend and is shared by all processes on
a host. Processes in a different time namespace do not use the table.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import secrets
import struct
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from time import monotonic_ns

import msgspec
import xxhash

from agi.core.dht import system

FORMAT = int.from_bytes(b"DHTtab1\0", sys.byteorder)
HEAD, RUN, STATE, BEAT, SLOTS, RING, PREFIXES_SIZE, CLOCKS = range(8)
SERVING = 1
CLOSED = 0
PREFIXES_AT = 64
PAGE = 4096
WAYS = 4
"""The associativity of the shared-memory hash table: a key may occupy any of this many consecutive slots."""
_WAYS = range(WAYS)
STALE_NS = 400_000_000
"""If the node has not updated its heartbeat in the shared-memory table for this long, it has hung or died, and clients
treat every lookup as a miss."""
SLOT_BYTES = 512
"""The shared-memory hash table has one index slot per this many bytes of capacity."""
ENTRY_SHARE = 8
"""One key and its value may use at most 1/ENTRY_SHARE of the shared-memory table. A larger entry would evict too many
others."""
_ENTRY = struct.Struct("=QQII")
_WORD = struct.Struct("=Q")
_PLACE = (1 << 48) - 1
_hash: Callable[..., int] = xxhash.xxh3_64_intdigest


def run_number(run_id: str) -> int:
    """Hashes the unique id of a node process to the number stored in its shared-memory table, by which clients verify
    that the table belongs to that process."""
    return _hash(run_id.encode())


def boot_ns() -> int:
    return system.boottime_ns()


def own_clocks() -> int:
    """Returns the inode of this process's time namespace, or 0 if it is unavailable."""
    try:
        return Path("/proc/self/ns/time").stat().st_ino
    except OSError:
        return 0


class TableWriter:
    """Writes a node's values to a shared-memory hash table, from which clients on the same host read them without a
    request. Not thread-safe.

    Args:
        path: the table's file, on an in-memory file system. An existing file of this user is replaced.
        run: a number that identifies this node process, from `run_number`.
        prefixes: the key prefixes that the table covers.
        mode: the file's permissions. Any user who can read the file can read all values in it.

    Raises OSError if the memory cannot be reserved.
    """

    def __init__(self, path: Path, run: int, prefixes: Sequence[str], size: int, mode: int) -> None:
        listed = msgspec.msgpack.encode(list(prefixes))
        if len(listed) > PAGE - PREFIXES_AT:
            raise ValueError("the list of key prefixes is too long for the shared-memory table's header")

        self.path = path
        self._slots_count = 1 << max(4, (size // SLOT_BYTES).bit_length() - 1)
        self._first = PAGE + self._slots_count * 8
        self._end = self._first + (size & ~15)

        made = path.with_name(f"{path.name}.{secrets.token_hex(4)}")
        file = os.open(made, os.O_RDWR | os.O_CREAT | os.O_EXCL | system.O_NOFOLLOW, 0o600)
        try:
            # Reserve the space now; otherwise a write to a full file system would kill the process.
            system.allocate(file, 0, self._end)
            self._map = mmap.mmap(file, self._end)
            system.set_mode(file, mode)

            self._words = memoryview(self._map).cast("Q")
            self._slots = self._words[PAGE // 8 : self._first // 8]
            self._map[PREFIXES_AT : PREFIXES_AT + len(listed)] = listed
            self._words[RUN] = run
            self._words[SLOTS] = self._slots_count
            self._words[RING] = self._first
            self._words[PREFIXES_SIZE] = len(listed)
            self._words[CLOCKS] = own_clocks()
            self._words[HEAD] = FORMAT

            made.rename(path)  # Readers see the whole page or no file.
        except BaseException:
            made.unlink(missing_ok=True)
            raise
        finally:
            os.close(file)

        self._inode = path.stat().st_ino
        self._next = self._first

    def confirm(self, serving: bool) -> None:
        """Writes a heartbeat and the node's serving state to the shared-memory table. Clients use the table only while
        the node is serving and the heartbeat is recent."""
        self._words[BEAT] = monotonic_ns()
        self._words[STATE] = SERVING if serving else CLOSED

    def put(self, key: bytes, value: bytes, expires_ns: int = 0) -> None:
        """Stores a value, unless it is too large for the table."""
        size = _ENTRY.size + len(key) + len(value)
        if size > (self._end - self._first) // ENTRY_SHARE:
            return
        at = self._next if self._next + size <= self._end else self._first
        self._next = at + size + 15 & ~15
        named = _hash(key)
        rest = _ENTRY.pack(0, expires_ns, len(key), len(value))[8:] + key + value
        self._map[at : at + size] = _WORD.pack(_hash(rest, named)) + rest
        slots = self._slots
        tag = named >> 48
        ways = [(named + way) & (self._slots_count - 1) for way in _WAYS]
        chosen = next((way for way in ways if slots[way] >> 48 == tag or not slots[way]), None)
        if chosen is None:  # Evict the oldest entry.
            chosen = min(ways, key=lambda way: ((slots[way] & _PLACE) * 16 - self._next) % (self._end - self._first))
        slots[chosen] = tag << 48 | at >> 4

    def close(self) -> None:
        """Marks the table as closed for all readers, and removes its file."""
        self._words[STATE] = CLOSED
        with contextlib.suppress(OSError):
            if self.path.stat().st_ino == self._inode:  # Another process may have replaced the file.
                self.path.unlink()


class TableReader:
    """Reads values from the shared-memory hash table of a node on the same host, without sending it a request.

    Args:
        run: the number that identifies the node process which must own the table, from `run_number`.

    Attributes:
        prefixes: the key prefixes that the table covers.

    Raises OSError if the file cannot be opened, and ValueError if it is not that process's table.
    """

    def __init__(self, path: Path, run: int) -> None:
        file = os.open(path, os.O_RDONLY | system.O_NOFOLLOW | system.O_PLAIN)
        try:
            self._map = mmap.mmap(file, 0, access=mmap.ACCESS_READ)
        finally:
            os.close(file)
        if len(self._map) < PAGE or len(self._map) % 8:
            raise ValueError(f"{path} is not a shared-memory table")
        self._words = words = memoryview(self._map).cast("Q")
        if words[HEAD] != FORMAT or words[RUN] != run or words[RING] != PAGE + words[SLOTS] * 8:
            raise ValueError(f"{path} is not the shared-memory table of the expected node process")
        if words[CLOCKS] and words[CLOCKS] != own_clocks():  # It is 0 if the node could not tell.
            raise ValueError(f"{path} was created in a different time namespace")
        self._slots = words[PAGE // 8 : words[RING] // 8]
        self._mask = words[SLOTS] - 1
        size = words[PREFIXES_SIZE]
        listed = msgspec.msgpack.decode(self._map[PREFIXES_AT : PREFIXES_AT + size], type=list[str])
        self.prefixes = tuple(prefix.encode() for prefix in listed)

    def get(self, key: bytes) -> bytes | None:
        """Returns a key's value, or None on a miss. A miss does not mean that the key is absent."""
        words = self._words
        slots = self._slots
        mask = self._mask
        if words[STATE] != SERVING or monotonic_ns() - words[BEAT] > STALE_NS:
            return None
        named = _hash(key)
        tag = named >> 48
        for way in _WAYS:
            slot = slots[named + way & mask]
            if slot >> 48 == tag:
                at = (slot & _PLACE) << 4
                check, expires_ns, key_size, value_size = _ENTRY.unpack_from(self._map, at)
                if key_size != len(key) or self._map[at + 24 : at + 24 + key_size] != key:
                    continue  # An overwritten entry has arbitrary sizes, which may span the whole table.
                entry = self._map[at + 8 : at + 24 + key_size + value_size]
                if _hash(entry, named) == check and entry.startswith(key, 16):
                    return None if expires_ns and boot_ns() >= expires_ns else entry[16 + key_size :]
        return None
