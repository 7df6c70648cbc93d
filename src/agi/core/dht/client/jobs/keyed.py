"""Decides what a submission does about the keys that already have jobs (J16, J17, J21)."""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import Literal, TypeAlias

from agi.core.dht.errors import JobChanged
from agi.core.dht.jobs.digests import Inputs, digest_of
from agi.core.dht.jobs.origins import Finding
from agi.core.dht.jobs.records import JobRecord

IfChanged: TypeAlias = Literal["raise", "rerun", "keep"]


class Verdict(enum.Enum):
    KEEP = enum.auto()
    ADOPT = enum.auto()
    """The stored inputs cannot be compared in full, so the record gets those of the submission."""
    DOUBT = enum.auto()
    """The job has started, so the inputs that it has read are checked when it ends."""
    REPLACE = enum.auto()
    REFUSE = enum.auto()


class Comparison:
    """Compares the jobs of one submission, by their entry ids, with the stored jobs of their keys.

    Args:
        inputs: those of each job. A job without them is never taken to have changed.

    Attributes:
        retried: for a job, the entry of the failed or cancelled job whose key it may take over.
        outdated: the entries of stored jobs that have run after failures which no longer stand.
        findings: for the entry of a stored job, how its present inputs compare with those that it has used.
        lacks_dependency: whether a job in `after` is known to be missing.
    """

    def __init__(self, inputs: Mapping[bytes, Inputs], if_changed: IfChanged, *, retry: bool) -> None:
        self.inputs = inputs
        self._if_changed = if_changed
        self.reruns = if_changed == "rerun"
        self._retry = retry
        self.retried: dict[bytes, bytes] = {}
        self.outdated: set[bytes] = set()
        self.findings: dict[bytes, Finding] = {}
        self.lacks_dependency = False

    def verdict(self, job: bytes, old: JobRecord) -> Verdict:
        if old.is_unsuccessful and self.retried.get(job) == old.entry:
            return Verdict.REPLACE
        if (inputs := self.inputs.get(job)) is None or self._if_changed == "keep":
            return Verdict.KEEP
        if self._has_changed(job, old):
            # With `retry`, a failed dependency may have got a new body, while this job still waits for others.
            is_unstarted = old.is_gated and (old.earlier is not None or not old.attempts)
            may_replace = self._retry and is_unstarted and self.has_own_inputs(job, old)
            return Verdict.REPLACE if may_replace or self.reruns else Verdict.REFUSE
        if old.entry in self.outdated:
            return Verdict.REPLACE if self._retry or self.reruns else Verdict.REFUSE
        if self.reruns and self.findings.get(old.entry) is Finding.OPEN:
            return Verdict.REPLACE
        if self.reruns and old.is_pending and old.stage and old.attempts and not (old.is_doubted or old.earlier):
            return Verdict.DOUBT
        if old.inputs is None or (old.inputs.known != inputs.known and not self.lacks_dependency):
            return Verdict.ADOPT
        return Verdict.KEEP

    def _has_changed(self, job: bytes, old: JobRecord) -> bool:
        finding = self.findings.get(old.entry)
        if finding is Finding.CHANGED or (finding is not None and old.state == "done"):
            return finding is Finding.CHANGED
        return old.inputs is not None and old.inputs.differs_from(self.inputs[job])

    def has_own_inputs(self, job: bytes, old: JobRecord) -> bool:
        """Returns whether the stored job differs at most in what lies upstream of it."""
        return old.inputs is not None and job in self.inputs and old.inputs.has_own_inputs_of(self.inputs[job])

    def may_restore(self, job: bytes, old: JobRecord) -> bool:
        """Returns whether the job that replaces `old` may get its result. A report or a clean-up must follow a retry,
        even one that fails again."""
        return bool(old.origin and old.origin.used) and self.has_own_inputs(job, old) and old.entry not in self.outdated

    def digest(self, job: bytes, old: JobRecord | None) -> bytes:
        """Returns the digest of a job that is about to be stored, in place of `old` if there is one."""
        if (inputs := self.inputs.get(job)) is None:
            return b""
        if old is None or not old.digest:
            return inputs.digest
        if self._if_changed == "keep":
            return old.digest
        lacked_dependency = old.is_unsuccessful and old.inputs is not None and old.inputs.known != inputs.known
        if lacked_dependency and not self.lacks_dependency:
            digest = inputs.digest
        elif self._has_changed(job, old) and old.inputs != inputs:
            # After a retry with "keep", the old digest stands for another body than the one that it was made from.
            digest = digest_of(old.digest) if inputs.digest.startswith(old.digest) else inputs.digest
        else:
            digest = digest_of(old.digest + old.failures) if old.entry in self.outdated else old.digest
        return digest[: len(old.digest)]  # Only digests of one length are compared.

    def refusal(self, queue: str, refused: Mapping[bytes, JobRecord]) -> JobChanged:
        job, old = next(iter(refused.items()))
        inputs = self.inputs[job]
        assert old.inputs is not None
        hint = ""
        if not old.inputs.has_body_of(inputs):
            cause = "has another body"
            if not (inputs.value and old.inputs.value):
                hint = ". Bodies are compared as bytes, so an encoding that varies, as a pickle may, can be the cause"
        elif old.inputs.after != inputs.after:
            cause = "has other dependencies"
            hint = ". Their order counts too, so sort inputs that come from a set or a directory listing"
        elif old.entry in self.outdated and not old.inputs.differs_from(inputs):
            cause = "ran after unsuccessful jobs that were retried since"
        else:
            cause = "depends on jobs that have changed"
        others = f", and {len(refused) - 1} more have changed" if len(refused) > 1 else ""
        return JobChanged(
            f"in queue {queue!r:.100}, the job with the key {old.key!r:.100} {cause}{others}. "
            f'Pass if_changed="rerun" to replace such jobs, or "keep" if their keys only deduplicate{hint}'
        )
