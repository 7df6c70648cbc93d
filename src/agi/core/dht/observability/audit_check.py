"""Verifies audit logs: detects lines that were modified, reordered, inserted or removed.

The hash chain reveals all of these unless the rest of the log was recomputed or its tail was cut off. The chain heads
that other nodes witness reveal those too, so verify all nodes' logs together.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import zip_longest
from pathlib import Path
from typing import NamedTuple

from agi.core.dht.errors import UNREADABLE
from agi.core.dht.observability.audit import CHAIN_FIELD, NAMES, AuditLine
from agi.core.dht.observability.audit_heads import SignedHead, head_in, signature_error
from agi.core.dht.runtime.decoders import json_decoder

PROBLEMS_MAX = 20
"""The maximum number of problems reported per log."""
_NUMBER = b'{"n":'
_END = b'"}\n'


class WitnessedHead(NamedTuple):
    """The hash of one audit log line (a chain head), and the node that recorded it in its own log."""

    head: SignedHead
    by: str


@dataclass
class Log:
    """The result of checking one node's audit log for tampering.

    Attributes:
        name: the log's random id.
        first, last: its first and last line numbers.
        since, until: the timestamps of those lines.
        signed: the last line whose hash was confirmed by a valid signature of the node, or 0.
        heads: the hashes that nodes recorded for lines of this log at the time, by line number.
        problems: the problems found, in line order.
    """

    node: str
    name: str
    first: int = 0
    last: int = 0
    since: str = ""
    until: str = ""
    problems: list[str] = field(default_factory=list)
    strange: dict[str, WitnessedHead] = field(default_factory=dict)
    """Hashes that were recorded for this node under the id of a log that is not being checked, by that id. They suggest
    that the node's log was replaced."""
    signed: int = 0
    heads: dict[int, list[WitnessedHead]] = field(default_factory=dict)

    def blame(self, problem: str) -> None:
        if len(self.problems) < PROBLEMS_MAX:
            self.problems.append(problem)


def find_files(paths: Iterable[Path]) -> list[Path]:
    """Expands directories into their log files.

    Empty files are skipped, because log rotation tools create them. A file that was emptied is then reported as
    missing.
    """
    found: list[Path] = []
    for path in paths:
        found += sorted(path.glob(NAMES)) if path.is_dir() else [path]
    return [path for path in found if not path.is_file() or path.stat().st_size]


def check(files: Iterable[Path], authorities: bytes = b"", retired: bytes = b"") -> list[Log]:
    """Checks audit log files for tampering, using the hashes that each node recorded for the others. Returns one result
    per log, and one without a node or name for each file that has no header. Raises OSError.

    Args:
        authorities: the trusted CA certificates as PEM. Without any, signatures are not checked.
        retired: those of dropped CAs. Their signatures are no problem, but prove nothing: the key may have leaked.
    """
    parts: dict[str, dict[int, tuple[Path, AuditLine]]] = {}
    copies: list[tuple[Path, AuditLine]] = []
    headless: list[Log] = []
    for path in files:
        if (first := _first_line(path)) is None:
            headless.append(Log("", "", problems=[f"{path} does not start with an audit log header"]))
            continue
        known = parts.setdefault(first.log, {})
        own = (path, first)
        if first.file in known:  # A copy may be older, and so shorter. The longest is verified.
            shorter, own = sorted((known[first.file], own), key=lambda each: each[0].stat().st_size)
            copies.append(shorter)
        known[first.file] = own
    logs = {name: Log(next(iter(found.values()))[1].node, name) for name, found in parts.items()}
    for path, first in copies:
        longest = parts[first.log][first.file][0]
        for at, (line, other) in enumerate(zip_longest(_lines(path), _lines(longest)), 1):
            if line is not None and line != other:
                logs[first.log].blame(f"{path}, line {at}: it differs from {longest}, a copy of the same file")
                break
    for witnessed in [
        each for found in parts.values() for path, first in found.values() for each in _heads(path, first)
    ]:
        if witnessed.head.log in logs:
            logs[witnessed.head.log].heads.setdefault(witnessed.head.number, []).append(witnessed)
        else:
            for log in logs.values():
                if log.node == witnessed.head.node:
                    log.strange[witnessed.head.log] = witnessed
    for name, log in logs.items():
        chain = b""
        number_before = 0
        for number, (path, first) in sorted(parts[name].items()):
            if number_before and number != number_before + 1:
                log.blame(f"{path.name}: file {number_before + 1} before it is missing")
            elif number_before and first.after.encode() != chain:
                log.blame(f"{path.name} does not continue the file before it")
            chain = _check_file(path, first, log, authorities, retired)
            number_before = number
        if log.heads:
            number = max(log.heads)
            if number > log.last:
                log.blame(f"its end is missing: {log.heads[number][0].by} witnessed line {number}")
        for witnessed in log.strange.values():
            log.blame(
                f"{witnessed.by} witnessed line {witnessed.head.number} in another log of {log.node}, which is not here"
            )
    return [*logs.values(), *headless]


def _heads(path: Path, first: AuditLine) -> Iterator[WitnessedHead]:
    """Yields the audit log hashes (chain heads) recorded in a file. A logged key cannot imitate such an entry, because
    its quotes would be escaped."""
    for line in _lines(path):
        if b'"what":"head"' in line:
            try:
                yield WitnessedHead(head_in(json_decoder(AuditLine)(line)), first.node)
            except UNREADABLE:  # The chain check reports it.
                continue


def _first_line(path: Path) -> AuditLine | None:
    with path.open("rb") as file:
        try:
            line = json_decoder(AuditLine)(file.readline())
        except UNREADABLE:
            return None
    return line if line.what == "file" and line.log else None


def _lines(path: Path) -> Iterator[bytes]:
    """Yields a file's complete lines, skipping a partial last line left by a crash."""
    with path.open("rb") as file:
        for line in file:
            if line.endswith(b"\n"):
                yield line


def _check_file(path: Path, first: AuditLine, log: Log, authorities: bytes, retired: bytes) -> bytes:
    """Verifies one file and returns its last hash."""
    chain = first.after.encode()
    expected = first.n
    line = b""
    sha256 = hashlib.sha256
    for at, line in enumerate(_lines(path), 1):
        body, _, stored = line.rpartition(CHAIN_FIELD)
        if sha256(chain + body).hexdigest().encode() + _END != stored or not body.startswith(
            b"%b%d," % (_NUMBER, expected)
        ):
            log.blame(f"{path.name}, line {at}: it was changed, or lines before it were changed or removed")
            expected = _number_of(body, expected)
        chain = stored[: -len(_END)]
        if expected in log.heads:
            _compare(path, at, chain.decode("ascii", "replace"), log, log.heads[expected], authorities, retired)
        expected += 1
    log.first = log.first or first.n
    log.since = log.since or first.at
    log.last = expected - 1
    try:
        log.until = json_decoder(AuditLine)(line).at
    except UNREADABLE:
        log.blame(f"{path.name}: its last line cannot be read")
    return chain


def _compare(
    path: Path, at: int, chain: str, log: Log, heads: list[WitnessedHead], authorities: bytes, retired: bytes
) -> None:
    """Compares an audit line's hash with the hashes that nodes recorded for that line at the time, and notes any
    mismatch."""
    for witnessed in heads:
        checked = bool(authorities and witnessed.head.signature)
        flaw = signature_error(witnessed.head, authorities) if checked else ""
        if flaw and retired and not signature_error(witnessed.head, retired):
            checked = False
            flaw = ""
        if flaw:
            log.blame(f"{path.name}, line {at}: {witnessed.by} recorded a head for it, but {flaw}")
        elif witnessed.head.chain != chain:
            log.blame(f"{path.name}, line {at}: the log was rewritten: {witnessed.by} witnessed a different line")
        elif checked:
            log.signed = witnessed.head.number


def _number_of(body: bytes, otherwise: int) -> int:
    """Returns the sequence number written in an audit line, or `otherwise` if it is unreadable. After missing lines the
    check continues from it, so that the gap is reported only once."""
    number = body[len(_NUMBER) : body.find(b",")]
    return int(number) if body.startswith(_NUMBER) and number.isdigit() else otherwise
