"""The options of a call, which every route takes from one object."""

from __future__ import annotations

import secrets
from typing import Any, Self

import msgspec

from agi.core.dht.client.batching.write_lease import WriteLease
from agi.core.dht.errors import InvalidRequest
from agi.core.dht.protocol.registers.consensus import EDIT, IF_ABSENT, IF_VERSION, NAME_BYTES, PUT, REMOVE
from agi.core.dht.protocol.wire.messages import Op
from agi.core.dht.types import ALL, Consistency, Fence, Fencing, lock_key


class CallOptions(msgspec.Struct, frozen=True):
    """A call's validated options (`ClientCore.options` and `write_options`). Calls with equal ones can share a batch.

    Attributes:
        timeout: in seconds, or None for the client's default.
        lease: the lease that must be valid for each attempt of a write, if any.
        version: the version that the key must have: 0 for absent, None for any.
    """

    level: Consistency
    timeout: float | None = None
    lease: WriteLease | None = None
    ttl_ms: int = 0
    version: int | None = None
    fence: Fencing | None = None
    keeps_ttl: bool = False

    @property
    def is_conditional(self) -> bool:
        return self.version is not None or self.fence is not None or self.keeps_ttl

    def replace(self, **changes: Any) -> Self:
        return msgspec.structs.replace(self, **changes)

    def put_op(self, key: bytes, value: bytes) -> Op:
        """Returns the put as a consensus operation with a new id. Raises LockLost."""
        return self._op(key, EDIT if self.keeps_ttl else PUT, value)

    def delete_op(self, key: bytes) -> Op:
        return self._op(key, REMOVE, b"")

    def _op(self, key: bytes, kind: int, value: bytes) -> Op:
        op = Op(secrets.token_bytes(NAME_BYTES), key, kind, value=value, ttl_ms=self.ttl_ms)
        op.fence = fence_of(self.fence)
        op.needs_all = self.level is ALL
        if self.version is not None:
            op.condition = IF_VERSION if self.version else IF_ABSENT
            op.version = self.version
        return op


def fence_of(fencing: Fencing | None) -> tuple[bytes, int] | None:
    """Converts a lock or Fence to its wire form. Raises InvalidRequest, and LockLost if the lock was lost."""
    if fencing is None:
        return None
    fence = getattr(fencing, "fence", None)
    if not isinstance(fence, Fence):
        raise InvalidRequest(f"fence must be an acquired lock or a Fence; got {fencing!r:.40}")
    return lock_key(fence.lock), fence.token
