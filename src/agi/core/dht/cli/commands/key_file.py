"""`agi-dht key-file`: creates and rotates the keys for encryption at rest."""

from __future__ import annotations

from pathlib import Path

import click

from agi.core.dht.cli import output
from agi.core.dht.cli.connection import json_option
from agi.core.dht.cli.transfer import files
from agi.core.dht.runtime.entry_point import FILE


@click.command("key-file")
@click.argument("file", type=FILE)
@click.option("--rotate", is_flag=True, help="Add a new encryption key. Old keys still decrypt existing data.")
@click.option("--drop-old", is_flag=True, help="Remove all keys but the first.")
@json_option
def key_file(file: Path, rotate: bool, drop_old: bool) -> None:
    """Create or rotate the keys for encryption at rest.

    FILE is the path in `storage.key_file`. Without options, the command creates it with one key. Keep a copy elsewhere:
    the data cannot be recovered without its keys. The file is listed in a .gitignore beside it. A new key may also be
    written to a pipe, or to /dev/stdout.

    A running node reloads a changed file within 10 seconds, after which `agi-dht status --json` shows the new key under
    "sealed". Drop the old keys only once every node that uses the file shows the new one. A stopped node still needs
    them. So do earlier snapshots, so copy the file before --drop-old.

    Nodes can share a key file or have their own. To encrypt a running cluster, restart them one at a time with the
    setting. RocksDB encrypts existing data in the background, but the Redis store only when a key is next written.
    Until "sealed" shows "whole": true, it lists any older snapshots and retired directories, which you must delete.

    To go back to plaintext, move one node's data directory away at a time, and start it with --replace and its own id.

    --json prints {"file", "keys": [key ids; the first one encrypts]}.

    Examples:

        agi-dht key-file node.key

        agi-dht serve --set storage.key_file=node.key

        agi-dht key-file node.key --rotate
    """
    from agi.core.dht.storage.key_file import KEYS_MAX, new_key, read_keys, text_of, write_keys

    if rotate and drop_old:
        raise click.UsageError("use --rotate now and --drop-old later, once every node has loaded the new key")
    is_stream = files.is_stream(file)
    if is_stream and (rotate or drop_old):
        raise click.UsageError(f"--rotate and --drop-old require a regular file; got {file}")
    if files.is_stdout(file) and output.as_json():
        raise click.UsageError("--json cannot be combined with a key file on stdout")
    if rotate or drop_old:
        before = read_keys(file)
        if rotate and len(before) >= KEYS_MAX:
            raise click.UsageError(f"{file} already has the maximum of {KEYS_MAX} keys: use --drop-old first")
        keys = [new_key(), *before] if rotate else before[:1]
    elif file.exists() and not is_stream:
        raise click.UsageError(f"{file} already exists: use --rotate to add a new key")
    else:
        keys = [new_key()]
    if is_stream:
        with files.replacing(file, files.PRIVATE) as stream:
            stream.write(text_of(keys).encode())
        if files.is_stdout(file):
            return
    else:
        write_keys(file, keys, new=not (rotate or drop_old))
    if drop_old and before[1:]:
        dropped = ", ".join(key.id for key in before[1:])
        output.note(f"snapshots from before the rotation need {dropped}: keep a copy of the old file for them")
    ids = [key.id for key in keys]
    decrypt = "decrypts" if len(ids) == 2 else "decrypt"
    output.result(
        {"file": str(file), "keys": ids},
        f"{file}: {ids[0]} encrypts" + (f", {', '.join(ids[1:])} still {decrypt}" if ids[1:] else ""),
    )
