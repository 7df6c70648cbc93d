"""The digests that tell whether a key has returned with the same job (J16).

They are stored, so a change of these functions would make every job look changed.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import NamedTuple

import msgspec

DIGEST_BYTES = 8
"""A digest is compared only with others of the same key."""
_EMPTY = hashlib.blake2b(digest_size=DIGEST_BYTES)


def digest_of(data: bytes) -> bytes:
    state = _EMPTY.copy()  # A third cheaper than a new one.
    state.update(data)
    return state.digest()


def digest_of_list(items: Sequence[object]) -> bytes:
    """Returns the digest of a list that MessagePack stores. That of an empty list is empty."""
    return digest_of(msgspec.msgpack.encode(items)) if items else b""


class Inputs(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The digests of what a job with a key was submitted with.

    Attributes:
        body: of the encoded body.
        value: of the body with its sets and dicts sorted, or empty if its codec cannot tell.
        after: of the names of its dependencies.
        known: of which of them had a digest. A job has none if it is missing, has no key, or is from version 0.17.0.
        upstream: of their digests, through which a change reaches everything downstream.
    """

    body: bytes
    value: bytes = b""
    after: bytes = b""
    known: bytes = b""
    upstream: bytes = b""

    @property
    def digest(self) -> bytes:
        """The digest by which handles and dependents know a new job with these inputs."""
        return digest_of((self.value or self.body) + self.after + self.upstream)

    def has_body_of(self, other: Inputs) -> bool:
        return self.body == other.body or (bool(self.value) and self.value == other.value)

    def has_own_inputs_of(self, other: Inputs) -> bool:
        """Returns whether these inputs differ from the others at most in what lies upstream."""
        return self.has_body_of(other) and self.after == other.after

    def differs_from(self, other: Inputs) -> bool:
        """Returns whether these inputs are known to differ from the others."""
        is_upstream_changed = self.known == other.known and self.upstream != other.upstream
        return not self.has_own_inputs_of(other) or is_upstream_changed


class Stamp(NamedTuple):
    """Identifies a job's outcome by how it came about (J21).

    Attributes:
        inputs: the digest of its body and of everything upstream, which is empty for a job without a key.
        circumstances: the digest of whatever else has decided it, here or upstream: a failure, a result from `resolve`,
            or jobs that were found with `postpone(after=)`. It is usually empty.
    """

    inputs: bytes
    circumstances: bytes


class Origin(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """How the result of a job with a key came about (jobs/origins.py).

    Attributes:
        used: the packed stamps of the jobs in its `after`, and then of those in `found`.
        found: the queue and id of each job that it has waited for with `postpone(after=)`, except for its children.
    """

    stamp: Stamp
    used: bytes = b""
    found: tuple[tuple[str, bytes], ...] = ()


def dependency_digests(after: Sequence[tuple[str, bytes]], digests: Sequence[bytes]) -> tuple[bytes, bytes, bytes]:
    """Returns the last three fields of `Inputs`."""
    # Version 0.18.0 has stored shorter digests for some jobs of 0.17.0.
    known = [None if 0 < len(digest) < DIGEST_BYTES else bool(digest) for digest in digests]
    return digest_of_list(after), digest_of_list(known), digest_of_list(digests)
