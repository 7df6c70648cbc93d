"""`agi-dht snapshot`, `verify-backup` and `restore`: consistent online backups."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from agi.core.dht import system
from agi.core.dht.backup.directory import BackupDirectory, BackupFile
from agi.core.dht.cli import options, output
from agi.core.dht.cli.argument import argument
from agi.core.dht.cli.connection import EARLY, cluster_options, connected, connection_options, json_option
from agi.core.dht.cli.progress import ProgressBar
from agi.core.dht.client.api.admin.restore import ClusterRestore, batches
from agi.core.dht.client.api.admin.snapshots import (
    copy_snapshot,
    delete_snapshot,
    is_complete,
    list_snapshots,
    named,
    unencrypted_nodes,
)
from agi.core.dht.client.api.base import core_of
from agi.core.dht.client.sync.bridge import runner_of, unwrap
from agi.core.dht.errors import BatchError, DHTError, InvalidRequest, KeyFileUnusable, StorageCorrupt
from agi.core.dht.local_mode.address import directory_of
from agi.core.dht.protocol.wire.snapshots import SnapshotInfo
from agi.core.dht.runtime.entry_point import FILE
from agi.core.dht.runtime.working_directory import expand_home
from agi.core.dht.security.revoked import REPEAT_REVOCATIONS
from agi.core.dht.storage.directory_kinds import Purpose, check_directory, has_store, is_stopped_store
from agi.core.dht.types import NOWHERE

if TYPE_CHECKING:
    from agi.core.dht.backup.reader import OpenSnapshot
    from agi.core.dht.results import SnapshotSummary


def _path(context: click.Context, parameter: click.Parameter, value: str | None) -> Path | None:
    if value == "":  # It would mean the working directory.
        raise click.BadParameter("the path is empty; is a shell variable unset?")
    return None if value is None else expand_home(value)


_DIRECTORY: dict[str, Any] = {"type": click.Path(file_okay=False), "callback": _path, "metavar": "DIR"}
_backup_argument = argument("backup", help="The directory that `snapshot --to` wrote.", type=FILE, metavar="DIR")
_key_file_option = click.option(
    "--key-file", "key_files", type=FILE, multiple=True, help="A key file of an encrypted snapshot. May be repeated."
)


@click.command()
@click.option("--to", help="Copy the snapshot into this backup directory, and leave none on the nodes.", **_DIRECTORY)
@click.option("--keep", type=click.IntRange(min=1), metavar="N", help="Afterwards, keep only the latest N snapshots.")
@click.option("--max-pause", type=float, metavar="SECONDS", help="How long writes may be paused. Default: 1.")
@click.option("--list", "listing", is_flag=True, help="List the snapshots instead of taking one.")
@click.option("--delete", metavar="NAME", help="Delete this snapshot instead of taking one.")
@click.option("--copy", metavar="NAME", help="With --to: copy this snapshot from the nodes instead of taking one.")
@cluster_options()
def snapshot(
    to: Path | None, keep: int | None, max_pause: float | None, listing: bool, delete: str | None, copy: str | None
) -> None:
    """Take a consistent snapshot, and copy it to a backup.

    The snapshot has all data as of one instant, with every transaction entirely or not at all. Writes pause for a
    moment, and no node stops. It needs a majority of every key's replicas.

    With --to, only the files that the directory lacks are transferred. A new backup directory must be empty. Nodes with
    damaged data are left out, and if no majority remains, the command fails and deletes no older snapshot.

    Without --to, the snapshot stays in snapshots/NAME in each node's data directory, where it does not survive the loss
    of the disk. It consists of hard links, which keep up to one more copy of the store. On a file system without them
    it is a copy, which must finish within a minute.

    --keep, --list and --delete apply to the same place as the snapshot. --keep neither counts nor deletes the snapshots
    of another store, or one whose manifest is damaged. It lists those that may be of a copy of this store, such as the
    ones from before a move. --max-pause may be at most 5 s, and a pause over 0.1 s may make open transactions retry.

    --json prints {"name", "taken_ms", "nodes", "absent": {node: reason}, "pause_ms", "deleted", and "folders" or, with
    --to, "bytes", "transferred", "damaged": {older snapshot: reason} and "unattributed": [name]}. With --list it prints
    {"snapshots": [{"name", "taken_ms", "nodes", "complete", "bytes"}]}. --list and --delete exit with code 26 if a node
    did not reply.

    Examples:

        agi-dht snapshot --to /backup/dht --keep 14

        agi-dht snapshot --to /backup/dht --list

        agi-dht snapshot --connect ./state
    """
    modes = listing + (delete is not None) + (copy is not None)
    if modes > 1:
        raise click.UsageError("use only one of --list, --delete and --copy")
    lists_or_deletes = modes and copy is None
    has_unused_pause = modes and max_pause is not None
    has_unused_keep = lists_or_deletes and keep is not None
    if has_unused_pause or has_unused_keep:
        raise click.UsageError("--keep and --max-pause apply only when a snapshot is taken")
    if copy is not None and to is None:
        raise click.UsageError("--copy needs --to")
    if lists_or_deletes and to is not None:
        options.warn_unused(*EARLY, when="on a backup directory")
    if listing:
        _list(to)
    elif delete is not None:
        _delete(delete, to)
    else:
        with connected() as client, _transfer_progress() as show:
            if copy is not None and to is not None:
                taken = runner_of(client)(copy_snapshot(core_of(unwrap(client)), copy, to, keep, show))
            else:
                pause = 1.0 if max_pause is None else max_pause
                taken = client.snapshot(to, keep=keep, max_pause=pause, on_progress=show)
        _report(taken, to)


@contextlib.contextmanager
def _transfer_progress() -> Iterator[Callable[[int, int], None]]:
    with contextlib.ExitStack() as stack:
        bars: list[ProgressBar] = []

        def show(done: int, total: int) -> None:
            if not bars:
                bars.append(stack.enter_context(ProgressBar("backed up", total, sizes=True)))
            bars[0].advance(done - bars[0].done)

        yield show


def _report(taken: SnapshotSummary, to: Path | None) -> None:
    for node, reason in taken["absent"].items():
        output.note(f"the snapshot is complete without {node}: {reason}")
    for name, reason in taken.get("damaged", {}).items():
        output.note(f"warning: {reason}; remove it with `{_delete_command(name, to)}`")
    if unattributed := taken.get("unattributed"):
        output.note(
            f"--keep has spared {output.count_text(len(unattributed), 'snapshot')} that may be of a copy of this "
            "store, or from before it was moved or upgraded. Delete those that you no longer need:"
        )
        for name in unattributed:
            output.note(f"    {_delete_command(name, to)}")
    if output.as_json():
        output.document(taken)
        return
    output.line(f"snapshot {taken['name']}: writes paused for {taken['pause_ms']:.0f} ms")
    if to is None:
        output.table(("node", "directory"), sorted(taken["folders"].items()))
    else:
        size = output.size_text(taken["bytes"])
        transferred = output.size_text(taken["transferred"])
        output.line(f"{size} in {to}, of which {transferred} were new")
    if taken["deleted"]:
        output.line(f"deleted {', '.join(taken['deleted'])}")


def _delete_command(name: str, backup: Path | None) -> str:
    return system.quote("agi-dht", "snapshot", "--to", backup, "--delete", name)


def _list(to: Path | None) -> None:
    found: list[tuple[SnapshotInfo, int | None]]
    damaged: dict[str, str] = {}
    if to is None:
        with connected() as client:
            infos, errors = runner_of(client)(list_snapshots(core_of(unwrap(client))))
        found = [(info, None) for info in infos]
    else:
        with contextlib.closing(BackupDirectory(to).open()) as backup:
            manifests, damaged = backup.survey()
        found = [(manifest.info, manifest.size) for manifest in manifests]
        errors = {}
    rows: list[dict[str, Any]] = [
        {"name": i.name, "taken_ms": i.taken_ms, "nodes": i.nodes, "complete": is_complete(i), "bytes": size}
        for i, size in found
    ]
    if output.as_json():
        output.document({"snapshots": rows})
    else:
        output.table(("name", "taken", "nodes", "complete" if to is None else "size"), map(_cells, rows))
    if damaged:
        raise StorageCorrupt(f"some snapshots are not listed: {'; '.join(damaged.values())}")
    for node, error in sorted(errors.items()):
        which = "some" if isinstance(error, StorageCorrupt) else "the"
        output.note(f"error: {which} snapshots on {node} are not listed: {error}")
    if errors:
        raise click.exceptions.Exit(BatchError.exit_code)


def _cells(row: dict[str, Any]) -> tuple[str, ...]:
    if row["bytes"] is None:
        last = "yes" if row["complete"] else "no"
    else:
        last = output.size_text(row["bytes"])
    return row["name"], output.time_text(row["taken_ms"]), ",".join(row["nodes"]), last


def _delete(name: str, to: Path | None) -> None:
    errors: dict[str, DHTError] = {}
    if to is None:
        with connected() as client:
            run = runner_of(client)
            core = core_of(unwrap(client))
            infos, errors = run(list_snapshots(core))
            if all(info.name != name for info in infos):
                _check_deleted(errors)
            info = named(infos, name)
            run(delete_snapshot(core, info))
            errors = {node: error for node, error in errors.items() if node not in info.nodes}
    else:
        if name not in BackupDirectory(to).names():
            raise InvalidRequest(f"{to} has no snapshot {name!r}")
        with contextlib.closing(BackupDirectory(to).open(write=True)) as backup:
            backup.delete([name])
    output.result({"deleted": [name]}, f"deleted {name}")
    _check_deleted(errors)


def _check_deleted(errors: dict[str, DHTError]) -> None:
    for node, error in sorted(errors.items()):
        output.note(f"error: {node} may still have the snapshot, so delete it again later: {error}")
    if errors:
        raise click.exceptions.Exit(BatchError.exit_code)


@click.command("verify-backup")
@_backup_argument
@click.option("--snapshot", "name", metavar="NAME", help="Only this snapshot. Default: all.")
@_key_file_option
@json_option
def verify_backup(backup: Path, name: str | None, key_files: tuple[Path, ...]) -> None:
    """Check a backup without restoring it.

    Compares every file of every snapshot with its checksum, and then reads every record of the latest snapshot as a
    restore would. This also finds damage that a node had before the backup. The records of an encrypted snapshot are
    decrypted only with --key-file. Needs no cluster, and changes nothing.

    --json prints {"snapshots": [the names of those checked], "records": the number read, or null}.

    Example:

        agi-dht verify-backup /backup/dht
    """
    from agi.core.dht.backup.reader import open_snapshot

    check_directory(backup, Purpose.BACKUP)
    with contextlib.closing(BackupDirectory(backup).open()) as directory:
        names = directory.names() if name is None else [name]
        if not names:
            raise InvalidRequest(f"{backup} has no complete snapshot")
        intact = set[BackupFile]()
        manifests = []
        damaged = []
        for each in names:
            try:
                manifests.append(directory.manifest(each))
                directory.check_files(manifests[-1], intact)
            except StorageCorrupt as error:
                damaged.append(error.message)
        if damaged:
            checked = output.count_text(len(names), "snapshot")
            raise StorageCorrupt(f"{len(damaged)} of {checked} cannot be restored: {'; '.join(damaged)}")
        with open_snapshot(directory, max(manifests, key=lambda manifest: manifest.info.rank)) as latest:
            latest.leave_out_damaged()
            count = None
            if not latest.encrypted:
                options.warn_unused("--key-file", when="on a snapshot that is not encrypted")
            if key_files or not latest.encrypted:
                latest.unlock(key_files)
                with ProgressBar("verified", None) as progress:
                    for _ in batches(latest.merge.records()):
                        progress.advance(latest.merge.count - progress.done)
                count = latest.merge.count
    if latest.damaged and count is None:
        raise StorageCorrupt(f"{latest.damage}: pass --key-file to check whether the snapshot can still be restored")
    if latest.damaged:
        raise StorageCorrupt(f"snapshot {latest.info.name} can still be restored, but {latest.damage}")
    read = "pass --key-file to read its records" if count is None else f"read its {output.count_text(count, 'record')}"
    checked = output.count_text(len(names), "snapshot")
    text = f"the files of {checked} are intact; the latest is {latest.info.name}; {read}"
    output.result({"snapshots": names, "records": count}, text)


@click.command()
@argument("backup", help="A backup, the --path of a stopped launch, or a closed local store.", type=FILE, metavar="DIR")
@click.option("--into", help="Create this data directory, instead of restoring into a cluster.", **_DIRECTORY)
@click.option("--snapshot", "name", metavar="NAME", help="The snapshot to restore. Default: the latest.")
@_key_file_option
@cluster_options()
def restore(backup: Path, into: Path | None, name: str | None, key_files: tuple[Path, ...]) -> None:
    """Restore a backup into a new directory or cluster.

    DIR may also be the --path of a launch that has stopped, or a local store that is closed. It is left unchanged.

    The target must be empty, so nothing is ever overwritten. A cluster may have any size, but no keys, deleted keys or
    roles, and all of its nodes must be up. It serves no data until the restore has finished; after an interruption, run
    the same command again. If the backup has snapshots of several stores, --snapshot is required.

    Keys keep their versions and expiry times. Locks, fences, queues, collections and roles are restored. Settings,
    certificates and audit logs are not.

    An encrypted snapshot needs the key files that were in use when it was taken. The first one also encrypts the
    directory of --into, so serve it with that storage.key_file. A target cluster must have its own encryption keys.

    --json prints {"name", "taken_ms", "records": the number in the snapshot, including tombstones}.

    Examples:

        agi-dht restore /backup/dht --into ./state

        agi-dht restore /backup/dht --connect new1:7000

        agi-dht launch --path ./smaller -- agi-dht restore ./store
    """
    from agi.core.dht.backup.restore import check_target, restore_directory

    if into is not None:
        if options.given_options("--connect"):
            raise click.UsageError("use either --into or --connect")
        options.warn_unused("--timeout", "--identity", when="with --into")
        check_target(into)
    with _open_source(backup, name) as opened, ProgressBar("restored", None) as progress:
        opened.unlock(key_files)

        def show(count: int) -> None:
            progress.advance(max(0, count - progress.done))

        if into is None:
            if not opened.encrypted:
                options.warn_unused("--key-file", when="here: a cluster encrypts with its own storage.key_file")
            opened.leave_out_damaged()  # Records that were sent could not be taken back.
            _restore_cluster(opened, show)
        else:
            restore_directory(opened, into, next(iter(key_files), None), show)
    for node, reason in opened.damaged.items():
        output.note(f"the restore is complete without the damaged data of {node}: {reason}")
    if any(member.address != NOWHERE for member in opened.topology.members):  # Local mode has no users.
        output.note(REPEAT_REVOCATIONS)
    info = opened.info
    count = opened.merge.count
    text = f"restored snapshot {info.name} of {output.time_text(info.taken_ms)}: {output.count_text(count, 'record')}"
    output.result({"name": info.name, "taken_ms": info.taken_ms, "records": count}, text)


@contextlib.contextmanager
def _open_source(path: Path, name: str | None) -> Iterator[OpenSnapshot]:
    from agi.core.dht.backup.reader import open_snapshot
    from agi.core.dht.backup.stopped import StoppedStore

    if is_stopped_store(path):
        if name is not None:
            raise click.UsageError(f"--snapshot applies only to a backup, but {path} is a store")
        stopped = StoppedStore(path)
        stopped.check_stopped()
        with stopped.open() as opened:
            yield opened
        return
    check_directory(path, Purpose.BACKUP)
    with contextlib.closing(BackupDirectory(path).open()) as directory:
        manifest = directory.choose(name)
        directory.check_files(manifest, set())
        with open_snapshot(directory, manifest) as opened:
            yield opened


def _restore_cluster(opened: OpenSnapshot, show: Callable[[int], None]) -> None:
    directory = directory_of(connection_options()[0])
    # Checked first, because connecting would create a store.
    if opened.encrypted and directory is not None and not has_store(directory):
        raise KeyFileUnusable(f"the snapshot is encrypted, but {directory} would store it as plaintext: use --into")
    with connected(create=True) as client:
        run = runner_of(client)
        core = core_of(unwrap(client))
        plain = run(unencrypted_nodes(core)) if opened.encrypted else []
        if plain:
            raise KeyFileUnusable(
                f"the snapshot is encrypted, but {', '.join(plain)} would store it as plaintext: set "
                "storage.key_file there, or use --into"
            )
        target = ClusterRestore(core, opened.info.name)
        try:
            if run(target.begin()):
                for batch in batches(opened.merge.records()):
                    run(target.send(batch))
                    show(opened.merge.count)
            run(target.finish(opened.roles()))
        finally:
            run(target.close())
