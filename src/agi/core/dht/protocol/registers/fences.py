"""Fencing tokens: how an operation changes a key's fence, and when a key may forget it (L3, L5).

Once a key remembers a lock's token, it refuses every lower token of that lock. The first fenced write also ties the key
to its lock, so that writes fenced by any other lock are refused.

Rule numbers such as L3 refer to design/protocol.md.
"""

from __future__ import annotations

from typing import NamedTuple, TypeAlias

from agi.core.dht.errors import FenceRejected, WrongFence
from agi.core.dht.protocol.hlc import physical_ms

TOKEN_RETENTION_MS = 24 * 3600 * 1000
"""How long a released lock keeps its record, and how old a token must be before a deleted key may forget it."""
_ISSUED_TOKEN_RANGE = range(1 << 56, 1 << 58)
"""The versions of the years 2004 to 2109."""
READERS_MAX = 8
"""How many locks a key remembers as its readers. It keeps those with the highest tokens."""


class ReadFence(NamedTuple):
    """The fencing tokens with which transactions have read a key that has had no fenced write.

    Unlike a write, a read does not tie the key to one lock, so the key keeps a token for each reader's lock. `lock` and
    `token` are one such pair, and `others` are the rest, by descending token. A fenced write replaces them all.
    """

    lock: bytes
    token: int
    others: tuple[tuple[bytes, int], ...] = ()

    @property
    def tokens(self) -> dict[bytes, int]:
        return {self.lock: self.token, **dict(self.others)}

    def may_have_dropped_token(self, fence: tuple[bytes, int]) -> bool:
        """Whether the key may have dropped a higher token of this fence's lock, to make room for other readers."""
        lock, token = fence
        if len(self.others) + 1 < READERS_MAX or lock in self.tokens:
            return False
        _, lowest_kept = self.others[-1]
        return token < lowest_kept  # Every dropped token was at most this one.


KeyFence: TypeAlias = tuple[bytes, int] | ReadFence


def is_own_lock_token(token: int) -> bool:
    """Whether a fencing token could have been issued by one of this store's locks, as the version of its record. Other
    tokens, such as those of another lock service, cannot be checked against a record, so keys keep them forever."""
    return token in _ISSUED_TOKEN_RANGE


def kept_until_ms(token: int) -> int | None:
    """Returns the time until which garbage collection must keep a tombstone with this fencing token, or None for
    forever."""
    return physical_ms(token) + TOKEN_RETENTION_MS if is_own_lock_token(token) else None


def may_be_forgotten(token: int, now_ms: int) -> bool:
    """Whether a fencing token is so old that a tombstone with a higher one may have been garbage-collected. The limit
    is only half of TOKEN_RETENTION_MS, as a margin for the clocks of a restored store, which has no watermarks."""
    return is_own_lock_token(token) and physical_ms(token) + TOKEN_RETENTION_MS // 2 <= now_ms


def _highest_token(known: KeyFence | None, lock: bytes) -> int:
    """Returns the highest token of this lock that a key remembers, or 0."""
    if isinstance(known, ReadFence):
        return known.tokens.get(lock, 0)
    if known is None:
        return 0
    known_lock, token = known
    return token if known_lock == lock else 0


def raised(known: KeyFence | None, fence: tuple[bytes, int], *, reads: bool) -> KeyFence:
    """Returns a key's fence after a fenced operation. `reads` means that a transaction reads or locks the key. Raises
    WrongFence, FenceRejected."""
    lock, token = fence
    latest = _highest_token(known, lock)
    if token < latest:
        raise FenceRejected(f"a later holder of the lock has used this key with token {latest}; got token {token}")

    if known is None or isinstance(known, ReadFence):  # The key belongs to no lock yet.
        if not reads:
            return fence  # The first fenced write claims it.
        tokens = {} if known is None else known.tokens
        tokens[lock] = token
        highest_first = sorted(tokens.items(), key=lambda reader: -reader[1])
        others = tuple(highest_first[1:READERS_MAX])
        return ReadFence(*highest_first[0], others)

    if known[0] == lock:
        return fence
    if reads:  # No holder of this lock can write the key, so its token need not be kept.
        return known
    raise WrongFence(
        f"the key is fenced by {known[0].decode(errors='replace')}, not by {lock.decode(errors='replace')}: "
        "use the fencing token of the lock that already protects it"
    )
