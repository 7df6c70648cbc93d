"""`agi-dht audit`: audit log verification."""

from __future__ import annotations

from pathlib import Path

import click

from agi.core.dht.cli import output
from agi.core.dht.cli.connection import json_option
from agi.core.dht.errors import ConfigError, StorageCorrupt
from agi.core.dht.runtime.entry_point import FILE


@click.group(no_args_is_help=True)
def audit() -> None:
    """Verify audit logs."""


@audit.command()
@click.argument("files", nargs=-1, required=True, type=FILE)
@click.option("--certs", type=FILE, metavar="DIR", help="Also verify signatures with this directory's ca.crt.")
@json_option
@click.pass_context
def verify(context: click.Context, files: tuple[Path, ...], certs: Path | None) -> None:
    """Detect lines that were modified, inserted or removed.

    FILES are audit logs, or directories that contain them. Pass the logs of all nodes together, because they also
    attest to each other.

    Signatures also reveal rewritten and truncated logs. Keep the logs of replaced nodes, because their absence looks
    like a deletion, and do not rotate the files with other tools.

    Each line is a JSON object with "n", "at", "what", "who", "from", "keys", "trace" and "chain". "who" is the
    certificate's user, followed by a name that the client chooses. Replicas may log one request with the same "trace".

    An entry is written before its request runs, so the request may have failed, and a node with a full disk refuses it.
    Entries survive kill -9, but a power loss can lose the last second, or leave a gap that is reported as tampering.

    The log omits HTTP requests other than refused ones and those for the console's data and actions, failed TLS
    handshakes of gRPC clients, and the addresses and logins of Redis clients. A wrong Redis password appears in the
    node's own log.

    Exit code 20: a log failed verification.

    --json prints [{"node", "log", "first", "last": line numbers, "since", "until": UTC, "signed": the last line covered
    by a verified signature, or 0, "problems": [text]}].

    Example:

        agi-dht audit verify dht-data/*/audit --certs ./certs
    """
    from agi.core.dht.observability.audit_check import check, find_files
    from agi.core.dht.security.authority import CA_CERTIFICATES, CA_RETIRED

    found = find_files(files)
    if not found:
        raise click.UsageError("no audit log found in these directories")
    for path in files:
        if not find_files([path]):
            output.note(f"warning: {path} has no audit log, so nothing in it was verified")
    trusted = _authorities(certs / CA_CERTIFICATES) if certs is not None else b""
    retired = _authorities(certs / CA_RETIRED) if certs is not None and (certs / CA_RETIRED).exists() else b""
    logs = check(found, trusted, retired)
    if output.as_json():
        output.document(
            [
                {
                    "node": log.node,
                    "log": log.name,
                    "first": log.first,
                    "last": log.last,
                    "since": log.since,
                    "until": log.until,
                    "signed": log.signed,
                    "problems": log.problems,
                }
                for log in logs
            ]
        )
    else:
        for log in logs:
            if not log.name:
                output.line(f"not verified: {log.problems[0]}")
                continue
            verdict = "intact" if not log.problems else output.count_text(len(log.problems), "problem")
            if certs is not None:
                verdict += f", signed up to line {log.signed}" if log.signed else ", not signed"
            output.line(f"{log.node}: lines {log.first} to {log.last}, {log.since} to {log.until}: {verdict}")
            for problem in log.problems:
                output.line(f"  {problem}")
    if any(log.problems for log in logs):
        context.exit(StorageCorrupt.exit_code)


def _authorities(path: Path) -> bytes:
    from agi.core.dht.security.certificates import authorities_in
    from agi.core.dht.security.pem import certificates_to_pem

    try:
        return certificates_to_pem(authorities_in(path.read_bytes(), str(path)))
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror}") from None
