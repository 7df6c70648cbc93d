"""Commands for keys and key ranges: get, put, delete, cas, incr, touch and scan."""

from __future__ import annotations

import contextlib
import io
import os
import sys
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO

import click

from agi.core.dht.cli import options, output
from agi.core.dht.cli.argument import argument
from agi.core.dht.cli.connection import cluster_options, connected, connection_options
from agi.core.dht.cli.transfer import files, streams
from agi.core.dht.errors import InvalidKey, InvalidRequest, InvalidValue, VersionConflict
from agi.core.dht.protocol.registers.consensus import COUNTER_MAX, COUNTER_MIN
from agi.core.dht.runtime.entry_point import FILE
from agi.core.dht.types import SCAN_LIMIT_MAX, VALUE_BYTES_MAX, Fence, encode_key, ttl_to_ms

if TYPE_CHECKING:
    from agi.core.dht.client import SyncDHTClient

NOT_FOUND_EXIT_CODE = 3

ttl_option = click.option("--ttl", type=float, metavar="SECONDS", help="Expire the key after this time. 0: never.")
keep_ttl_option = click.option("--keep-ttl", is_flag=True, help="Keep the key's current expiry time.")
file_option = click.option("--file", type=FILE, metavar="FILE", help="Read the value from a file. - is stdin.")


def _version(text: str) -> int:
    """Parses the key version given to --if-version. It may be quoted, as when copied from the output of `get
    --json`."""
    try:
        return int(text.strip("\"' "))
    except ValueError:
        raise click.BadParameter(f"{text!r} is not a version: use version_text from `agi-dht get KEY --json`") from None


if_version_option = click.option("--if-version", type=_version, metavar="V", help="Only if the key is at this version.")
fence_option = click.option(
    "--fence", metavar="LOCK:TOKEN", help="Only if no later holder of that lock has used the key."
)


@click.command()
@click.argument("key")
@click.option("--out", type=FILE, metavar="FILE", help="Write the value to a file, atomically. - is stdout.")
@fence_option
@cluster_options(level=True)
def get(key: str, out: Path | None, fence: str | None) -> None:
    """Print the value of a key.

    Only the value's bytes go to stdout. On a terminal, control characters are escaped, as in \\x1b. Exit code 3: key
    not found.

    A value of any size is streamed to a file or pipe. Exit code 27: the value was replaced after part of it had been
    written to a pipe. With --json, the whole value is held in memory.

    With --fence, the read goes through consensus regardless of --consistency, and earlier holders of the lock can no
    longer modify the key. Exit code 28: a later holder has used the key.

    --json prints {"key", "found", "value" (text) or "value_base64", "version", "expires_at" (or null), "created_at",
    "updated_at"}. Times are milliseconds since the Unix epoch.

    Examples:

        agi-dht get agent:42

        agi-dht get model:weights --out weights.bin

        agi-dht get agent:42 --consistency ONE --json
    """
    if out is not None and output.as_json():
        raise click.BadParameter("--out cannot be combined with --json")
    if out is not None and (str(out) == "-" or files.is_stdout(out)):
        out = None
    encode_key(key)
    parsed_fence = _fence(fence)
    if fence is not None and _level_if_all():  # Consensus satisfies all other levels.
        options.warn_unused("--consistency", when="on a request that uses consensus, which waits for a majority")
    with connected(reads=True) as client:
        if output.as_json() or (out is None and sys.stdout.isatty()):
            entry = client.get_entry(key, fence=parsed_fence)
        elif streams.download(client, key, out, parsed_fence):
            return
        else:
            entry = None
    if entry is None:
        if output.as_json():
            output.document({"key": key, "found": False})
        output.note(f"not found: {key!r}")
        raise click.exceptions.Exit(NOT_FOUND_EXIT_CODE)
    if output.as_json():
        shown = {"key": key, "found": True, **output.value_field(entry.value), **output.exact("version", entry.version)}
        times = {"expires_at": entry.expires_ms, "created_at": entry.created_ms, "updated_at": entry.updated_ms}
        output.document({**shown, **times})
    else:
        shown_value = output.paragraphs(entry.value)
        output.write(shown_value)
        if shown_value and not shown_value.endswith(b"\n"):
            output.flush()
            output.note("")  # Start the shell prompt on a new line.


@click.command()
@click.argument("key")
@argument("value", required=False, help="The value. If missing or -, it comes from --file or stdin.")
@file_option
@ttl_option
@keep_ttl_option
@if_version_option
@click.option("--if-absent", is_flag=True, help="Only if the key holds no value.")
@fence_option
@cluster_options(level=True)
def put(
    key: str,
    value: str | None,
    file: Path | None,
    ttl: float | None,
    keep_ttl: bool,
    if_version: int | None,
    if_absent: bool,
    fence: str | None,
) -> None:
    """Store a value and print its version.

    The value comes from VALUE, --file or stdin, and is stored byte for byte. If VALUE or FILE is -, stdin is read.

    A value over 8 MiB is streamed in chunks, and atomically replaces the old value once it is fully stored. With
    --keep-ttl, or a condition at --consistency ALL, the whole value is held in memory.

    With --if-version, --if-absent, --fence or --keep-ttl, the write goes through consensus, on at least a majority.
    Exit code 27: the condition failed, and the error gives the key's current version. Exit code 28: a later holder of
    the lock has used the key. In both cases nothing was changed.

    --json prints {"key", "version", "bytes"}, or on a conflict {"key", "conflict": true, "version": the current
    version, 0 if the key is absent}.

    Examples:

        agi-dht put greeting hello

        agi-dht put session:7 --ttl 3600 --file session.bin

        date | agi-dht put now

        agi-dht put answer -- -42

        agi-dht put model:weights --file weights.bin

        agi-dht put leader n7 --if-absent --ttl 30
    """
    uses_consensus = if_version is not None or if_absent or fence is not None or keep_ttl
    _check_ttl(ttl, keep_ttl)
    encode_key(key)
    _check_version(if_version, if_absent)
    terms: dict[str, Any]
    terms = {"ttl_seconds": ttl, "if_version": if_version, "if_absent": if_absent, "fence": _fence(fence)}
    if is_whole := keep_ttl or (uses_consensus and _level_if_all()):  # A writer has neither option.
        terms |= {"keep_ttl": keep_ttl, "consistency": _level_if_all()}
    with _open_value(value, file) as source:
        data = _read(source, file, -1 if is_whole else VALUE_BYTES_MAX + 1)
        with connected(create=True) as client, _report_conflict(key, if_version):
            version, size = _store(client, key, data, source, terms)
    _print_stored(key, version, size)


def _store(client: SyncDHTClient, key: str, data: bytes, rest: BinaryIO, terms: dict[str, Any]) -> tuple[int, int]:
    """Stores a value that starts with `data` and continues in `rest`.

    Returns its version and its size. `terms` are the keyword arguments for `put`.
    """
    from agi.core.dht.parts.reassembly import MANIFESTS  # It is slow to import, and --help has no need.

    # A writer also escapes a value that looks like a manifest.
    if "keep_ttl" not in terms and (len(data) > VALUE_BYTES_MAX or data.startswith(MANIFESTS)):
        writer = client.open_writer(key, **terms)
        streams.upload(writer, data, rest, _known_size(rest))
        return writer.version, writer.size
    return client.put(key, data, **terms), len(data)


def _level_if_all() -> str | None:
    """Returns the level for a conditional write, which takes none from its client's defaults."""
    return "ALL" if (connection_options().consistency or "").upper() == "ALL" else None


def _check_ttl(ttl: float | None, keep_ttl: bool) -> None:
    if keep_ttl and ttl is not None:
        raise click.BadParameter("--ttl cannot be combined with --keep-ttl")
    ttl_to_ms(ttl)


def _check_version(version: int | None, if_absent: bool = False) -> None:
    """Raises InvalidRequest if the argument of --if-version is not a valid key version, so that the command fails
    before it connects."""
    if if_absent and version is not None:
        raise click.BadParameter("--if-version cannot be combined with --if-absent")
    if version is not None:
        from agi.core.dht.client.arguments import checked_version

        checked_version(version)


def _fence(text: str | None) -> Fence | None:
    """Parses the argument of --fence, LOCK:TOKEN, into a lock name and a fencing token. Raises InvalidRequest."""
    if text is None:
        return None
    lock, _, token = text.rpartition(":")
    token = token.strip('"')
    if not token.isascii() or not token.isdigit() or len(token) > 19:
        raise InvalidRequest(f"--fence must be LOCK:TOKEN; got {text!r}")
    return Fence(lock, int(token))


@contextlib.contextmanager
def _report_conflict(key: str, expected: int | None = None) -> Iterator[None]:
    """Adds the key's current version to a VersionConflict, so that a script can retry with it."""
    try:
        yield
    except VersionConflict as conflict:
        if output.as_json():
            output.document({"key": key, "conflict": True, **output.exact("version", conflict.version)})
        message = conflict.message
        now = f"the key is at version {conflict.version}" if conflict.version else "the key is absent"
        if not message.startswith(now):
            message = f"{message}: {now}"
        if expected is not None and expected != conflict.version and float(expected) == float(conflict.version):
            message = f"{message}: the given version was rounded, probably by jq or JavaScript; use version_text"
        raise VersionConflict(message, version=conflict.version) from None


def _print_stored(key: str, version: int, size: int) -> None:
    output.result({"key": key, **output.exact("version", version), "bytes": size}, str(version))


def _open_value(value: str | None, file: Path | None) -> contextlib.AbstractContextManager[BinaryIO]:
    """Opens the value to store, which comes from the command line, --file or stdin."""
    if value is not None and file is not None:
        raise click.BadParameter("VALUE cannot be combined with --file")
    if value is not None and value != "-":
        return io.BytesIO(_argument_bytes(value))
    if file is not None and str(file) != "-":
        return files.open_file(file)
    if sys.stdin.isatty() and value is None and file is None:
        raise click.BadParameter("missing value: pass VALUE or --file, or pipe it to stdin")
    return contextlib.nullcontext(files.stdin())


def _read(source: BinaryIO, file: Path | None, size: int = -1) -> bytes:
    try:
        return source.read(size)
    except OSError as error:
        if file is None or str(file) == "-":
            raise
        raise files.failure(file, error) from None


def _known_size(source: BinaryIO) -> int | None:
    """Returns a file's size, or None for a pipe."""
    with contextlib.suppress(OSError):
        return (os.fstat(source.fileno()).st_size or None) if source.seekable() else None
    return None


def _argument_bytes(value: str) -> bytes:
    """Returns an argument's original bytes, whatever the locale's encoding."""
    try:
        return os.fsencode(value)
    except UnicodeEncodeError as error:
        raise InvalidValue(f"the value cannot be encoded: {error.reason} at index {error.start}") from None


@click.command()
@click.argument("key")
@argument("expected", required=False, help="The value that the key must hold.")
@argument("value", required=False, help="The value. If missing or -, it comes from --file or stdin.")
@click.option("--absent", is_flag=True, help="Instead of EXPECTED: the key must hold no value.")
@file_option
@ttl_option
@keep_ttl_option
@cluster_options()
def cas(
    key: str,
    expected: str | None,
    value: str | None,
    absent: bool,
    file: Path | None,
    ttl: float | None,
    keep_ttl: bool,
) -> None:
    """Compare and swap a value, and print its version.

    The write goes through consensus, so only one of several concurrent callers succeeds. Exit code 27: the current
    value differs from EXPECTED, and nothing was changed. The error gives the key's current version. VALUE is read as in
    `put`, but held in memory, while EXPECTED is always literal.

    --json prints {"key", "version", "bytes"}, or on a conflict {"key", "conflict": true, "version": the current
    version, 0 if the key is absent}.

    Examples:

        agi-dht cas job:7 queued running

        agi-dht cas job:8 --absent queued

        agi-dht cas model:weights v1 --file weights.bin
    """
    if absent:
        if value is not None:
            raise click.BadParameter("--absent replaces EXPECTED: pass only KEY and VALUE")
        value = expected
        expected = None
    elif expected is None:
        raise click.BadParameter("either EXPECTED or --absent is required")
    encode_key(key)
    _check_ttl(ttl, keep_ttl)
    wanted = None if expected is None else _argument_bytes(expected)
    with _open_value(value, file) as source:
        data = _read(source, file)
    with connected(create=True) as client, _report_conflict(key):
        version = client.compare_and_set(key, wanted, data, ttl_seconds=ttl, keep_ttl=keep_ttl)
    _print_stored(key, version, len(data))


@click.command()
@click.argument("key")
@argument("delta", type=int, default=1, help="The number to add. Default: 1.")
@ttl_option
@cluster_options()
def incr(key: str, delta: int, ttl: float | None) -> None:
    """Increment a counter and print the result.

    A counter is a 64-bit integer stored as decimal text, and a missing key starts at 0. Increments go through
    consensus, so none is lost or applied twice. The counter keeps its TTL unless --ttl is given.

    --json prints {"key", "value"}.

    Examples:

        agi-dht incr visits

        agi-dht incr credit -- -5
    """
    encode_key(key)
    ttl_to_ms(ttl)
    if not COUNTER_MIN <= delta <= COUNTER_MAX:
        raise InvalidRequest(f"delta must be a signed 64-bit integer; got {delta}")
    with connected(create=True) as client:
        number = client.incr(key, delta, ttl_seconds=ttl)
    output.result({"key": key, **output.exact("value", number)}, str(number))


@click.command()
@click.argument("key")
@click.option(
    "--ttl", type=float, required=True, metavar="SECONDS", help="The new TTL, counted from now. 0: never expire."
)
@cluster_options()
def touch(key: str, ttl: float) -> None:
    """Set a key's time to live.

    The value is unchanged. Exit code 3: key not found.

    --json prints {"key", "found"}.

    Examples:

        agi-dht touch session:7 --ttl 3600

        agi-dht touch report --ttl 0
    """
    encode_key(key)
    ttl_to_ms(ttl)
    with connected(create=True) as client:
        found = client.touch(key, ttl)
        if output.as_json():
            output.document({"key": key, "found": found})
        if not found:
            output.note(f"not found: {key!r}")
            raise click.exceptions.Exit(NOT_FOUND_EXIT_CODE)


@click.command()
@click.argument("keys", nargs=-1, metavar="KEY...")
@click.option("--prefix", metavar="TEXT", help="Delete all keys with this prefix, and the parts of their values.")
@click.option("--large", is_flag=True, help="Delete the chunks of large values now, not within minutes.")
@if_version_option
@fence_option
@cluster_options(level=True)
def delete(keys: tuple[str, ...], prefix: str | None, large: bool, if_version: int | None, fence: str | None) -> None:
    """Delete keys.

    A missing key is not an error. If some keys cannot be deleted, the rest still are. --if-version and --fence go
    through consensus. Exit code 27: the key has a different version or is absent. Exit code 28: a later holder of the
    lock has used it. In both cases nothing was changed.

    --prefix also deletes the older turns of conversations and the chunks of large values. The printed count excludes
    such parts. --large stops at the first key that cannot be deleted.

    --json prints {"existed": {key: whether it had a value}}, or on a conflict {"key", "conflict": true, "version"}.
    With --prefix it prints {"deleted": number}.

    Examples:

        agi-dht delete agent:42 agent:43

        agi-dht delete --prefix tmp:

        agi-dht delete job:7 --if-version 117700839942717440
    """
    if prefix is not None:
        is_conditional = if_version is not None or fence is not None
        if keys or large or is_conditional:
            raise click.BadParameter("--prefix cannot be combined with keys, --large, --if-version or --fence")
        encode_key(prefix)
        with connected(create=True) as client:
            count = client.delete_prefix(prefix)
        output.result({"deleted": count}, f"deleted {output.keys_text(count)}")
        return
    if not keys:
        raise click.BadParameter("either KEY or --prefix is required")
    if (if_version is not None or fence is not None) and len(keys) > 1:
        raise click.BadParameter("--if-version and --fence require a single key")
    if large and (if_version is not None or fence is not None):
        raise click.BadParameter("--large cannot be combined with --if-version or --fence")
    for key in keys:
        encode_key(key)
    _check_version(if_version)
    shown = _fence(fence)
    with connected(create=True) as client:
        if large:
            existed = {key: streams.delete_with_chunks(client, key) for key in dict.fromkeys(keys)}
        elif if_version is None and shown is None:
            existed = client.delete_many(dict.fromkeys(keys))
        else:
            with _report_conflict(keys[0], if_version):
                existed = {keys[0]: client.delete(keys[0], _level_if_all(), if_version=if_version, fence=shown)}
    if output.as_json():
        output.document({"existed": existed})
        return
    for key, held in existed.items():
        output.row("deleted" if held else "not found", key)


@click.command()
@argument("prefix", default="", help="Only keys with this prefix. Default: all keys.")
@click.option("--limit", type=click.IntRange(1, sys.maxsize), metavar="N", help="Stop after N keys. Default: all.")
@click.option("--start", metavar="KEY", help="Begin at this key.")
@click.option("--end", metavar="KEY", help="Stop before this key.")
@click.option("--reverse", is_flag=True, help="Begin with the last key. With --limit these are the last N.")
@click.option("--keys-only", is_flag=True, help="Print only keys, and read no values.")
@click.option("--null", "-0", is_flag=True, help="With --keys-only: print exact keys, NUL-terminated, for xargs -0.")
@click.option("--values", is_flag=True, help="Print the values too.")
@cluster_options(level=True)
def scan(
    prefix: str,
    limit: int | None,
    start: str | None,
    end: str | None,
    reverse: bool,
    keys_only: bool,
    null: bool,
    values: bool,
) -> None:
    """List keys in order.

    Each line has the key, a tab, and the value's size in bytes (or the value itself with --values). Control characters
    and backslashes are escaped as \\n, \\\\, \\x00 and so on, except with -0. If the command fails, the list is
    incomplete, but the keys already printed are correct. A terminal also gets headings and a preview of each value.
    With -0, a key that contains NUL is an error.

    --json prints one line per key: {"key", "bytes", "version", "expires_at" (or null)}. --keys-only reduces it to
    {"key"}, and --values adds "value" (text) or "value_base64".

    Examples:

        agi-dht scan agent:

        agi-dht scan log: --reverse --limit 10 --values

        agi-dht scan --start plan:2026-01 --end plan:2026-02 --values

        agi-dht scan tmp: --keys-only -0 | xargs -0 -r agi-dht delete --
    """
    if keys_only and values:
        raise click.BadParameter("--keys-only cannot be combined with --values")
    if null and (output.as_json() or not keys_only):
        raise click.BadParameter("-0 requires --keys-only and cannot be combined with --json")
    for key in (prefix, start, end):
        if key:
            encode_key(key)
    page_size = min(limit or SCAN_LIMIT_MAX, SCAN_LIMIT_MAX)
    span: dict[str, Any] = {"page_size": page_size, "start": start, "end": end, "reverse": reverse}
    with connected(reads=True) as client:
        if keys_only:
            _print_keys(islice(client.iterate_keys(prefix, **span), limit), null)
        else:
            _print_entries(client, prefix, span, limit, values)


def _print_keys(keys: Iterator[str], null: bool) -> None:
    for key in keys:
        if output.as_json():
            output.document({"key": key})
        elif null:
            if "\0" in key:  # `xargs` would read it as two keys.
                raise InvalidKey(f"{key!r} contains NUL, so it cannot be printed with -0")
            output.write(key.encode() + b"\0")
        else:
            output.row(key)


def _print_entries(client: SyncDHTClient, prefix: str, span: dict[str, Any], limit: int | None, values: bool) -> None:
    if sys.stdout.isatty() and not output.as_json() and not values:
        from agi.core.dht.cli import scan_table

        scan_table.show(islice(streams.scan_sizes(client, prefix, 4 * output.width(), **span), limit))
        return
    entries = (
        ((entry, len(entry.value)) for entry in client.iterate_entries(prefix, **span))
        if values
        else streams.scan_sizes(client, prefix, 0, **span)
    )
    for entry, size in islice(entries, limit):
        if output.as_json():
            shown = {"key": entry.key, "bytes": size, **output.exact("version", entry.version)}
            shown["expires_at"] = entry.expires_ms
            output.document({**shown, **output.value_field(entry.value)} if values else shown)
        else:
            output.row(entry.key, output.value_text(entry.value) if values else str(size))
