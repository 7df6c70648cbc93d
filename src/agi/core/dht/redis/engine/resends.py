"""Keeps a client from resending a pipeline of which some writes have run, or still will.

redis-py sends its whole pipeline again after a connection error. It takes LOADING and NOAUTH for such errors too, even
inside the reply to EXEC. valkey-glide resends only the command or transaction that got LOADING, and ioredis resends
nothing. None of them resends after ERR. But Celery and RQ workers outlive only connection errors, so LOADING stays
wherever it is safe.
"""

from __future__ import annotations

from typing import Any

from agi.core.dht.redis.datatypes.multi_key_table import MULTI_KEY
from agi.core.dht.redis.datatypes.single_key_table import ONE_KEY
from agi.core.dht.redis.resp.replies import RedisError

SPLIT_BYTES = 4096
SPLIT_S = 0.5
"""The protocol does not mark the end of a pipeline. One of more than SPLIT_BYTES may arrive in several bursts, because
redis-py sends 6,000 bytes at a time. These are taken to be at most SPLIT_S apart."""
_RESENT = ("LOADING ", "NOAUTH ")
_OTHER_WRITES = frozenset(("EVAL", "EVALSHA", "FLUSHDB", "FLUSHALL", "PUBLISH", "SPUBLISH", "EXEC"))


def may_write(title: str) -> bool:
    """Returns whether running a command twice may differ from running it once, as other clients see it."""
    command = ONE_KEY.get(title) or MULTI_KEY.get(title)
    return title in _OTHER_WRITES if command is None else command.writes


def causes_resend(reply: Any) -> bool:
    return isinstance(reply, RedisError) and str(reply).startswith(_RESENT)


def without_resend(reply: Any) -> Any:
    """Replaces an error after which a client would resend other commands too. Returns any other reply unchanged."""
    if not causes_resend(reply):
        return reply
    reason = str(reply).partition(" ")[2]
    return RedisError(f"ERR this command failed, but the writes sent with it may have succeeded: {reason}")


class PipelineWrites:
    """Counts the writes of a connection's current pipeline.

    A burst is what the client sends until the connection has answered everything. It is a pipeline of its own, unless
    it may be the rest of the previous burst. A burst that is exactly one transaction is always a pipeline of its own,
    because clients send MULTI to EXEC as one call, and await its reply.

    Attributes:
        complete_at: the time by which the rest of the pipeline has arrived.
    """

    def __init__(self) -> None:
        self.complete_at = 0.0
        self._writes = self._size = self._turns = 0
        self._ends_with_transaction = False
        self._earlier_writes = self._earlier_size = 0
        """The writes of the pipeline that the previous burst ended, and the size of that burst."""
        self._idle_at: float | None = None

    def note_input(self, size: int, now: float) -> None:
        if self._idle_at is not None:
            may_continue = now - self._idle_at < SPLIT_S and not self._is_one_transaction
            self._earlier_writes = self.count if may_continue else 0
            self._earlier_size = self._size if may_continue else 0
            self._writes = self._size = self._turns = 0
            self._idle_at = None
        self._size += size
        self.complete_at = now + SPLIT_S

    def note_idle(self, now: float) -> None:
        """Records that the connection has answered all of its input, and is not inside a transaction."""
        self._idle_at = now

    def note_turn(self, writes: int, *, in_transaction: bool) -> None:
        """Records a request or batch that has run. `in_transaction` means that it came after MULTI, as EXEC does."""
        self._writes += writes
        self._turns += not in_transaction
        self._ends_with_transaction = in_transaction

    @property
    def is_idle(self) -> bool:
        return self._idle_at is not None

    @property
    def _is_one_transaction(self) -> bool:
        return self._turns == 1 and self._ends_with_transaction

    @property
    def count(self) -> int:
        may_be_split = self._earlier_size + self._size > SPLIT_BYTES and not self._is_one_transaction
        return self._writes + (self._earlier_writes if may_be_split else 0)
