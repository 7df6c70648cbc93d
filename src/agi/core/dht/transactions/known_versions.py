"""The versions that a client has seen committed, which can spare a transaction its recheck (X26).

Reading keys twice and finding the same versions proves that they were current together. The first of those reads may be
arbitrarily old, so it can be an earlier transaction's read or write.
"""

from __future__ import annotations

from collections import OrderedDict

KEYS_MAX = 16_384
"""Maximum number of keys whose version is remembered. The least recently used one is dropped."""


class KnownVersions:
    """Remembers each key's latest known version, and when it became known.

    Attributes:
        now: a logical clock that counts the versions noted so far.
    """

    def __init__(self) -> None:
        self._entries: OrderedDict[bytes, tuple[int, int]] = OrderedDict()
        """Each key's version, and the value of `now` when it was first noted."""
        self.now = 0

    def note(self, key: bytes, version: int) -> None:
        """Notes that a key has had this committed version. Ignores version 0, because absence can recur."""
        if not version:
            return
        entry = self._entries.pop(key, None)
        if entry is None or entry[0] != version:
            self.now += 1
            entry = (version, self.now)
        self._entries[key] = entry
        if len(self._entries) > KEYS_MAX:
            self._entries.popitem(last=False)

    def was_known(self, key: bytes, version: int, at: int) -> bool:
        """Returns whether this version had been noted when `now` was `at`."""
        entry = self._entries.get(key)
        if entry is None:
            return False
        known_version, noted_at = entry
        return known_version == version and noted_at <= at
