"""The limits of a transaction, and the values that it reads and writes."""

from __future__ import annotations

import msgspec

from agi.core.dht.protocol.formats.record import HEADER, WRITER, expires_ms_of, hlc_of

KEYS_MAX = 128
"""Maximum number of keys that a transaction reads or writes."""
BYTES_MAX = 4 << 20
"""Maximum total size of the values that it writes."""
BULK_KEYS_MAX = 100_000
"""KEYS_MAX for a bulk transaction, which the Redis port and large submissions of jobs use."""
BULK_BYTES_MAX = 256 << 20
"""BYTES_MAX for a bulk transaction."""
BULK_KEY_BYTES_MAX = 8 << 20
"""Maximum total size of a bulk transaction's keys, because its commit record lists them all."""
BULK_WINDOW = 128
"""A bulk transaction has requests for at most this many keys in flight, because heartbeats queue behind them (X14)."""
BULK_WINDOW_SIZE = 2 << 20
"""The same limit for the bytes of their values."""
ONE_ROUND_KEYS = 2048
"""A larger bulk transaction uses two phases even on a single node, whose event loop one message would block."""
UNCOMMITTED = -1
"""The version of a value that an earlier member of the same group has written."""
_NO_WRITER = bytes(8)


class ReadValue(msgspec.Struct, frozen=True, gc=False):
    """An entry of the read set: a key's version, value and expiry, or version 0 and None if it was absent.
    `is_register` means that the key is known to be under consensus."""

    version: int
    value: bytes | None
    expires_ms: int = 0
    is_register: bool = False

    @classmethod
    def of(cls, record: bytes | None) -> ReadValue:
        if record is None:
            return cls(0, None)
        # A register is read as a record without a writer.
        return cls(hlc_of(record), record[HEADER:], expires_ms_of(record), record[WRITER] == _NO_WRITER)


class NewValue(msgspec.Struct, frozen=True, gc=False):
    """A transaction's pending write. A value of None deletes the key. `expires_ms` is absolute, and overrides
    `ttl_ms`. `keep_ttl` overrides both with the key's current expiry. `is_fresh` means that the writer has just made up
    the key's name, so the key is taken to be absent without a read. The commit still checks that (X3)."""

    value: bytes | None
    ttl_ms: int = 0
    expires_ms: int = 0
    keep_ttl: bool = False
    is_fresh: bool = False

    def after(self, earlier: NewValue | None) -> NewValue:
        """Returns the combined effect of an earlier pending write of the same key and this one."""
        if self.keep_ttl and earlier is not None:
            return msgspec.structs.replace(earlier, value=self.value)
        return self
