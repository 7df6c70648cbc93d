"""`agi-dht lock`: runs a command under a distributed lock, or shows the holders of locks."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Sequence
from typing import TYPE_CHECKING

import click

from agi.core.dht.cli import output
from agi.core.dht.cli.argument import argument
from agi.core.dht.cli.commands.keys import NOT_FOUND_EXIT_CODE
from agi.core.dht.cli.connection import cluster_options, connected, with_early_fallback
from agi.core.dht.errors import InvalidRequest, LockHeld, LockLost
from agi.core.dht.protocol.hlc import physical_ms
from agi.core.dht.protocol.registers.locks import lease_ms_of, lock_record_or_none
from agi.core.dht.runtime.clock import SystemClock
from agi.core.dht.types import LOCK_PREFIX, Consistency, lock_key

if TYPE_CHECKING:
    from agi.core.dht.client import SyncLock

NAME_VARIABLE = "AGI_DHT_LOCK_NAME"
TOKEN_VARIABLE = "AGI_DHT_LOCK_TOKEN"
NOT_FOUND = 127
NOT_EXECUTABLE = 126
"""The exit codes that shells use when a command is not found, and when it is not executable."""


class _UnderLock(click.Command):
    """The click command class of `agi-dht lock`. It requires `--` before the program to run, so that a mistyped `lock
    status` runs nothing, and the program's options are never mistaken for those of `agi-dht`."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        given = list(args)
        rest = super().parse_args(ctx, args)
        command = list(ctx.params.get("command") or ())
        if not ctx.resilient_parsing and given[-1 - len(command) :] != ["--", *command]:
            ctx.fail("NAME and the command must be separated by --: agi-dht lock NAME -- COMMAND...")
        return rest


@click.command(cls=_UnderLock)
@click.argument(
    "name",
    shell_complete=lambda context, argument, begun: [word for word in ("status", "list") if word.startswith(begun)],
)
@argument("command", nargs=-1, required=True, metavar="-- COMMAND...", help="The command to run under the lock.")
@click.option(
    "--ttl",
    type=float,
    default=10,
    metavar="SECONDS",
    help="Length of the lease, which is renewed while the command runs.",
)
@click.option(
    "--timeout",
    type=float,
    metavar="SECONDS",
    callback=with_early_fallback,
    help="Wait at most this long for the lock. Default: no limit.",
)
@click.option("--grace", type=float, metavar="SECONDS", help="Time from SIGTERM to SIGKILL. Default: a tenth of --ttl.")
@cluster_options(timeout=False)
def lock(name: str, command: tuple[str, ...], ttl: float, timeout: float | None, grace: float | None) -> None:
    """Run a command while holding a lock.

    Only one command runs under NAME at a time; others wait in FIFO order. The command receives NAME and the fencing
    token in AGI_DHT_LOCK_NAME and AGI_DHT_LOCK_TOKEN. A write with `agi-dht put --fence NAME:TOKEN` is refused once a
    later holder has used the key. To see who holds a lock, run `agi-dht lock status NAME`.

    If the lease cannot be renewed, the command's process group gets SIGTERM, then SIGKILL after --grace. By default
    this happens before another process can acquire the lock. If agi-dht itself gets SIGKILL, the command keeps running,
    and the lock is released --ttl seconds after its last renewal; only fencing protects against that.

    SIGTERM, SIGINT, SIGHUP, SIGQUIT, SIGUSR1, SIGUSR2, SIGXCPU and SIGTSTP are forwarded to the command's process
    group, unless they were ignored at startup (as under nohup). On a terminal, Ctrl-C reaches the command. Ctrl-Z
    suspends both the command and agi-dht, and the lease is not renewed until they resume. If the lock has been lost by
    then, the command is terminated. A command that prompts while agi-dht is in the background, as under `timeout`
    without --foreground, keeps the lock and waits for `fg`. It is killed if it still prompts after a signal to exit.

    The lock is held until the command's whole process group has exited. Once the group has had a signal from agi-dht or
    the keyboard (other than Ctrl-Z), there is no time limit. If the command fails without one, the remaining processes
    are terminated after 10 s, or --grace if that is longer. Ctrl-C during either wait terminates them immediately. Only
    a command that exits with 0 without such a signal may leave processes running, such as a daemon.

    The exit code is the command's, or 128 + N if signal N killed it. It is 30 if the wait for the lock timed out, and
    29 if the lock was lost.

    --json prints {"name", "token", "exit_code", "lost"} to stderr on exit. The token is null if the lock was never
    acquired.

    Examples:

        agi-dht lock nightly -- ./reindex.sh --all

        agi-dht lock nightly --timeout 0 -- ./report.sh

    In report.sh:

        agi-dht put report done --fence "nightly:$AGI_DHT_LOCK_TOKEN"
    """
    lock_key(name)
    lease_s = lease_ms_of(ttl) / 1000
    if grace is not None and not 0 <= grace <= 3600:
        raise InvalidRequest(f"--grace must be 0 to 3600 seconds; got {grace!r}")
    held: SyncLock | None = None
    failure: LockHeld | LockLost | None = None
    with connected(create=True) as client:
        try:
            with client.lock(name, ttl=ttl, timeout=timeout) as held:
                code = _run(command, held, lease_s / 10 if grace is None else grace)
        except (LockHeld, LockLost) as error:
            failure = error
            code = error.exit_code
    if output.as_json():
        token = held.token if held else None
        lost = isinstance(failure, LockLost)
        output.note_document({"name": name, **output.exact("token", token), "exit_code": code, "lost": lost})
    if failure is not None:
        raise failure
    raise click.exceptions.Exit(code)


def _run(command: Sequence[str], held: SyncLock, grace_s: float) -> int:
    """Runs the user's command while the distributed lock is held, and returns its exit code. If the lock is lost,
    terminates the command and raises LockLost."""
    from agi.core.dht.cli import subprocesses

    environment = {**os.environ, NAME_VARIABLE: held.name, TOKEN_VARIABLE: str(held.token)}
    try:
        code, allowed = subprocesses.run(command, environment, lambda: held.held, grace_s)
    except OSError as error:
        output.note(f"error: {command[0]}: {error.strerror}")
        return NOT_FOUND if isinstance(error, FileNotFoundError) else NOT_EXECUTABLE
    if not allowed:
        # Print only now, because blocking on a full pipe would have delayed terminating the command.
        with contextlib.suppress(OSError):  # stderr may be closed.
            output.note(f"the lock {held.name!r} was lost, so the command was terminated")
        held.check()
    return code if code >= 0 else 128 - code


@click.command()
@click.argument("name")
@cluster_options()
def lock_status(name: str) -> None:
    """Show who holds a lock.

    A holder is identified by its host, process id and a random suffix. A crashed holder is shown until another process
    acquires the lock. Exit code 3: the lock was not held in the last day.

    --json prints {"name", "held", "holder", "token", "lease_seconds", "version"}. For a free lock, the token is that of
    its last holder.

    Examples:

        agi-dht lock status nightly
    """
    lock_key(name)
    with connected(reads=True) as client:
        status = client.lock_status(name)
    if status is None:
        output.note(f"not found: no lock {name!r}")
        raise click.exceptions.Exit(NOT_FOUND_EXIT_CODE)
    if output.as_json():
        shown = {"holder": status.holder, **output.exact("token", status.token), "lease_seconds": status.lease_seconds}
        version = output.exact("version", status.version)
        output.document({"name": name, "held": bool(status.holder), **shown, **version})
    elif status.holder:
        output.line(f"held by {status.holder}, token {status.token}, lease {status.lease_seconds:g} s")
    else:
        output.line(f"free, last token {status.token}")


@click.command()
@click.argument("prefix", default="")
@cluster_options()
def lock_list(prefix: str) -> None:
    """List the held locks.

    With PREFIX, this lists only the locks whose names begin with it. Each line has a lock's name, its holder, its
    token, and its lease. A crashed holder is shown until another process acquires the lock, or for a day, so check when
    the lease was last renewed.

    --json prints {"name", "holder", "token", "lease_seconds", "renewed_at": Unix time in ms} per lock.

    Examples:

        agi-dht lock list

        agi-dht lock list nightly: --json
    """
    locks = LOCK_PREFIX.decode()
    with connected(reads=True) as client:
        entries = client.iterate_entries(locks + prefix, consistency=Consistency.QUORUM)
        records = ((entry, lock_record_or_none(entry.value)) for entry in entries)
        held = ((entry, record) for entry, record in records if record and record.holder)
        for entry, record in output.listed(held, "no locks are held"):
            name = entry.key.removeprefix(locks)
            token = record.token or entry.version
            lease_s = record.lease_ms / 1000
            renewed_ms = physical_ms(entry.version)
            if output.as_json():
                shown = {"holder": record.holder, **output.exact("token", token), "lease_seconds": lease_s}
                output.document({"name": name, **shown, "renewed_at": renewed_ms})
            else:
                age = output.span_text(max(0, SystemClock().wall_ms() - renewed_ms) / 1000)
                output.row(name, record.holder, f"token {token}", f"lease {lease_s:g} s, renewed {age} ago")
