"""Lets a replica answer a plain write that is sent again as it answered the first time (V5).

By then the key may have a newer record, or the delete's own tombstone. Judged by those, a put that was already read and
overwritten would be written again, and a delete would report that the key was absent.
"""

from __future__ import annotations

from collections.abc import Sequence

from agi.core.dht.protocol.formats.record import (
    FLAGS,
    REGISTERED,
    REGISTERED_BYTE,
    TOMBSTONE,
    created_ms_of,
    hlc_of,
    pack,
)
from agi.core.dht.protocol.hlc import physical_ms
from agi.core.dht.protocol.recent import RecentMap

REMEMBERED_WRITES = 20_000
"""A replica remembers at least this many replaced records and as many deletes, in up to 5 MiB together."""
_ID_BYTES = 16
"""A record begins with its version and writer, which identify a write of its key (V1)."""


class RecentWrites:
    """One replica's memory of plain writes.

    Attributes:
        is_only_replica: whether keys have no other replica, which could answer for this one after a crash.
    """

    def __init__(self) -> None:
        self._replaced: RecentMap[int, bool] = RecentMap(REMEMBERED_WRITES)
        self._deleted: RecentMap[int, bool] = RecentMap(REMEMBERED_WRITES)
        self.is_only_replica = False

    def forget_replaced(self) -> None:
        """Call it when replica sets change, because an acknowledgement counts only for the set that gave it (T3)."""
        self._replaced.clear()

    def note_replaced(self, keys: Sequence[bytes], headers: Sequence[bytes | None]) -> None:
        for index, header in enumerate(headers):
            if header is not None and header[0] < REGISTERED_BYTE:  # It is not a register.
                self._replaced.add(hash(keys[index] + header[:_ID_BYTES]), True)

    def still_superseded(
        self,
        superseded: list[tuple[int, int]],
        keys: Sequence[bytes],
        records: Sequence[bytes],
        headers: Sequence[bytes | None],
        *,
        is_rewrite: bool,
    ) -> list[tuple[int, int]]:
        """Returns those of a batch's unstored records that need a higher version, each with the version to exceed.
        A rewrite is above all writes that ended before its call began, so it may lose to any other (V2)."""
        last_of_key = dict(zip(keys, records, strict=True))
        remaining = []
        for index, version_to_exceed in superseded:
            key = keys[index]
            header = headers[index]
            if header is not None:
                write_id = last_of_key[key][:_ID_BYTES]
                version_to_exceed = max(version_to_exceed, hlc_of(header))
                was_stored = header.startswith(write_id) or self._replaced.get(hash(key + write_id))
                if was_stored:
                    continue
                is_plain = version_to_exceed < REGISTERED
                if is_rewrite and is_plain and hlc_of(header) > hlc_of(records[index]):
                    continue
            remaining.append((index, version_to_exceed))
        return remaining

    def existed(
        self,
        live: list[int],
        keys: Sequence[bytes],
        tombstones: Sequence[bytes],
        headers: Sequence[bytes | None],
        to_store: dict[bytes, bytes],
    ) -> list[int]:
        """Returns the indexes of the keys that had a value when a delete first arrived. `live` have one now. A key's
        only replica also notes the result in the tombstones `to_store`. Others cannot, as theirs must be identical."""
        has_value = set(live)
        found = []
        for index, (key, tombstone, header) in enumerate(zip(keys, tombstones, headers, strict=True)):
            write_id = tombstone[:_ID_BYTES]
            delete_hash = hash(key + write_id)
            existed = self._deleted.get(delete_hash)
            if existed is None:
                if header is not None and header.startswith(write_id):  # This delete's own tombstone is stored.
                    existed = created_ms_of(header) == _existed_marker(header)
                else:
                    existed = index in has_value
                self._deleted.add(delete_hash, existed)
            if not existed:
                continue
            found.append(index)
            if self.is_only_replica and to_store.get(key) is tombstone and tombstone[FLAGS] == TOMBSTONE:
                writer = int.from_bytes(write_id[8:])
                to_store[key] = pack(key, b"", hlc_of(tombstone), writer, _existed_marker(tombstone), flags=TOMBSTONE)
        return found


def _existed_marker(tombstone: bytes) -> int:
    """Returns the creation time that says that a tombstone replaced a value."""
    return physical_ms(hlc_of(tombstone)) + 1
