"""Records what a finished job has used, and compares that with what its dependencies have now (J17, J21).

These are the verifying traces of a build system. They trace how an outcome came about instead of its bytes, so a step
that is computed again from the same inputs counts as unchanged, even if its result contains a time.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping, Sequence
from typing import TypeAlias

from msgspec.structs import replace

from agi.core.dht.jobs.digests import DIGEST_BYTES, Origin, Stamp, digest_of, digest_of_list
from agi.core.dht.jobs.gates import Dependency, Gate
from agi.core.dht.jobs.records import JobRecord, Result

Known: TypeAlias = Mapping[Dependency, JobRecord | None]

_HALF = 6
_STRIDE = 2 * _HALF
"""What an origin stores for each input: the start of both parts of its stamp."""
_ANY = bytes(_HALF)
"""A part that is unknown. With unknown circumstances, the first part is from the digest of the job's record."""
_FAILED = b"failed"
"""The start of an unsuccessful job's circumstances. The rest reaches only the stamp of a report on it."""
_UNUSABLE = b"unused"
"""The circumstances of an input that was missing, unfinished or replaced while its dependent ran. None match them."""


class Finding(enum.IntEnum):
    """How the present inputs of a job compare with those that it has used."""

    SAME = enum.auto()
    OPEN = enum.auto()
    """An input has no result at present, and may get the same one again."""
    CHANGED = enum.auto()


def stamp_of(record: JobRecord) -> Stamp:
    """Returns the stamp of a job's outcome, or the one that an unfinished job is expected to get."""
    if record.is_pending:  # The digest tells a report that runs again after a retry from one that has expired.
        return Stamp(record.digest, b"")
    inputs = b"" if record.inputs is None else record.inputs.digest
    if record.result is None:
        return Stamp(inputs, _FAILED + digest_of_list([record.state, record.error]))
    if record.origin is not None:
        return record.origin.stamp
    if record.last_attempt is None:
        return _resolved_stamp(record, record.result)
    return Stamp(record.digest if record.stage else inputs, b"")


def _resolved_stamp(record: JobRecord, result: Result) -> Stamp:
    inputs = b"" if record.inputs is None else record.inputs.digest
    return Stamp(inputs, digest_of(result.value or result.key_suffix.encode()))


def origin_of_attempt(record: JobRecord, gate: Gate, known: Known) -> Origin:
    """Returns the origin of a result that is computed from these records of the gate's jobs. `known` omits those that
    the worker may not read."""
    assert record.inputs is not None
    stamps = {
        job: _usable_stamp(known[job], digest) if job in known else Stamp(digest, _ANY) for job, digest in gate.inputs
    }
    found = gate.found
    used = [stamps[job] for job in gate.submitted_after + found]
    if gate.seen and gate.seen != seen_of(_packed(used[: gate.seen[0]])):  # An earlier start has had other inputs.
        used = [Stamp(stamp.inputs, _UNUSABLE) for stamp in used]
    submitted = used[: len(used) - len(found)]
    children = [stamps[job] for job in gate.children]
    circumstances: list[object] = [
        *((place, stamp.circumstances) for place, stamp in enumerate(submitted) if stamp.circumstances),
        *sorted(zip(found, used[len(submitted) :], strict=True)),
        *sorted(stamp.circumstances for stamp in children if stamp.circumstances),
    ]
    inputs = replace(record.inputs, upstream=digest_of_list([stamp.inputs for stamp in submitted]))
    return Origin(Stamp(inputs.digest, digest_of_list(circumstances)), _packed(used), tuple(found))


def origin_of_resolution(record: JobRecord, result: Result, gate: Gate, known: Known) -> Origin:
    """Returns the origin of a result from `resolve`, which holds for any outcome of the inputs that are not done."""
    used = []
    for job in gate.submitted_after + gate.found:
        if (dependency := known.get(job)) is None:
            used.append(Stamp(b"", _ANY))
        else:
            used.append(stamp_of(dependency) if dependency.state == "done" else Stamp(dependency.digest, _ANY))
    return Origin(_resolved_stamp(record, result), _packed(used), tuple(gate.found))


def with_circumstance(origin: Origin, circumstance: Sequence[object]) -> Origin:
    """Returns an origin whose result has also depended on something else, such as an answer. Their order is free."""
    combined = int.from_bytes(origin.stamp.circumstances) ^ int.from_bytes(digest_of_list(circumstance))
    return replace(origin, stamp=Stamp(origin.stamp.inputs, combined.to_bytes(DIGEST_BYTES)))


def seen_of(used: bytes) -> tuple[int, bytes]:
    """Returns the `Gate.seen` of a job that has used these inputs so far."""
    return len(used) // _STRIDE, digest_of(used)


def found_in(origin: Origin) -> list[Dependency]:
    return [Dependency(*job) for job in origin.found]


def compare(
    origin: Origin, submitted: Sequence[tuple[Dependency, bytes]], known: Known, *, is_as_submitted: bool = False
) -> Finding:
    """Compares what a job has used with the present records of its inputs.

    Args:
        submitted: the jobs of its `after`, each with the digest that it must have, if any.
        is_as_submitted: whether the job's `Inputs` have these digests too.
    """
    inputs = [*submitted, *((job, b"") for job in found_in(origin))]
    finding = Finding.SAME
    for place, (job, digest) in enumerate(inputs):
        used = origin.used[place * _STRIDE : (place + 1) * _STRIDE]
        is_expected = is_as_submitted and place < len(submitted)
        finding = max(finding, _compare(used[:_HALF], used[_HALF:], known.get(job), digest, is_expected))
    return finding


def is_confirmed(record: JobRecord, gate: Gate, known: Known) -> bool:
    """Returns whether a blocked job has a withheld result that follows from the records of the jobs in its gate."""
    origin = record.origin
    if origin is None or found_in(origin) != gate.watched:
        return False
    return compare(origin, gate.submitted_inputs, known) is Finding.SAME


def _compare(
    inputs: bytes, circumstances: bytes, record: JobRecord | None, digest: bytes, is_expected: bool
) -> Finding:
    if record is None:
        return Finding.SAME if is_expected or _matches(inputs, digest) else Finding.CHANGED
    if record.differs_from(digest):
        return Finding.CHANGED
    if circumstances == _ANY and _matches(inputs, record.digest):
        return Finding.SAME
    stamp = stamp_of(record)
    is_done = record.state == "done"
    is_untraced = is_done and record.origin is None and bool(record.stage)  # Version 0.18.0 has written it last.
    if is_untraced and record.inputs is not None and inputs == _part(record.inputs.digest):
        inputs = _ANY
    if not _matches(inputs, stamp.inputs) and (is_done or not is_expected):
        return Finding.CHANGED
    if circumstances == _ANY or (is_untraced and circumstances not in (_FAILED, _UNUSABLE)):
        return Finding.SAME
    if not record.is_pending and circumstances == _part(stamp.circumstances or digest_of(b"")):
        return Finding.SAME
    return Finding.CHANGED if is_done else Finding.OPEN


def _usable_stamp(record: JobRecord | None, digest: bytes) -> Stamp:
    if record is None or record.restored().is_pending or record.differs_from(digest):
        return Stamp(digest, _UNUSABLE)
    return stamp_of(record.restored())


def _matches(used: bytes, inputs: bytes) -> bool:
    return used == _ANY or not inputs or used == _part(inputs)


def _part(digest: bytes) -> bytes:
    return digest[:_HALF] or _ANY


def _packed(stamps: Sequence[Stamp]) -> bytes:
    return b"".join(_part(stamp.inputs) + _part(stamp.circumstances or digest_of(b"")) for stamp in stamps)
