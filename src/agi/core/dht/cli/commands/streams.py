"""`agi-dht stream`: lists event streams, appends lines to one, and prints or follows its events."""

from __future__ import annotations

import contextlib
import io
import itertools
from collections.abc import Generator, Iterator
from typing import TYPE_CHECKING, Any, BinaryIO, cast

import click

from agi.core.dht.cli import output
from agi.core.dht.cli.argument import argument
from agi.core.dht.cli.connection import cluster_options, connected
from agi.core.dht.cli.options import given_options, warn_unused
from agi.core.dht.cli.transfer import files
from agi.core.dht.client.streams.events import EVENT_BYTES_MAX
from agi.core.dht.errors import DHTError, InvalidValue
from agi.core.dht.parts.stream_cursor import described
from agi.core.dht.protocol.formats.streams import HEAD_PREFIX, MARK, head_of

if TYPE_CHECKING:
    from agi.core.dht.client import StreamEvent, SyncDHTClient, SyncStream

READ_BYTES = 256 * 1024
_READING = "--after", "--follow", "--limit"
_RETENTION = "--ttl", "--max-length", "--max-bytes"
_COUNT = click.IntRange(min=0)


@click.command()
@argument("name", default="", help="The stream. Without it, all streams are listed.")
@click.option("--prefix", default="", metavar="TEXT", help="List only the streams whose names start with this.")
@click.option("--after", type=_COUNT, metavar="OFFSET", help="Print the events after this one. Default: all.")
@click.option("--follow", is_flag=True, help="Keep printing new events until the stream is closed.")
@click.option("--limit", type=click.IntRange(min=1), metavar="N", help="Stop after N events or streams.")
@click.option(
    "--append", type=click.File("rb"), metavar="FILE", help="Append an event for each line of a file; - reads stdin."
)
@click.option("--ttl", type=float, metavar="SECONDS", help="Expire the stream this long after its last append.")
@click.option("--max-length", type=_COUNT, metavar="N", help="Keep only the newest N events.")
@click.option("--max-bytes", type=_COUNT, metavar="N", help="Keep only the newest events that fit in N bytes.")
@click.option("--close", is_flag=True, help="Refuse further events, after those of --append. This ends the followers.")
@click.option("--delete", is_flag=True, help="Delete the stream with all of its events.")
@cluster_options()
def stream(
    name: str,
    prefix: str,
    after: int | None,
    follow: bool,
    limit: int | None,
    append: BinaryIO | None,
    ttl: float | None,
    max_length: int | None,
    max_bytes: int | None,
    close: bool,
    delete: bool,
) -> None:
    """List event streams, or print, follow or append a stream's events.

    Each event is printed as its offset, its writer's name and its value, separated by tabs. The event with which a
    writer begins has no value. Control characters and backslashes are escaped as \\n, \\\\, \\x00 and so on.

    --append sends lines as they arrive, without their LF or CRLF, and prints the last offset. The limits that it is
    given stay with the stream, and 0 removes one.

    The list's bytes, and with --max-bytes its events, include dropped events that share a chunk with others.

    --json prints one line per event: {"offset", "writer", "begins", "value" (text) or "value_base64"}. The list has one
    line per stream: {"name", "events", "bytes", "last_offset", "closed", "expires_ms", "max_length", "max_bytes"}.

    Examples:

        echo started | agi-dht stream log --append - --max-length 100000

        agi-dht stream log --follow --limit 1

        agi-dht stream
    """
    writes = append is not None or close or delete
    if delete and (append is not None or close):
        raise click.UsageError("--delete cannot be combined with --append or --close")
    if not name and (needing_name := given_options("--append", "--close", "--delete", "--after", "--follow")):
        raise click.UsageError(f"{needing_name[0]} needs the NAME of a stream")
    if name:
        warn_unused("--prefix", when="with a NAME")
    if append is None:
        warn_unused(*_RETENTION, when="without --append")
    if writes:
        warn_unused(*_READING, when="with --append, --close or --delete")

    with connected(create=append is not None, reads=not writes) as client:
        if not name:
            _list(client, prefix, limit)
            return
        if not writes:
            events = client.stream(name)
            _print(events.follow(after) if follow else events.read(after), limit, flushes=follow)
        elif delete:
            existed = client.stream(name).delete()
            output.result({"deleted": existed}, "deleted" if existed else "there is no such stream")
        elif append is None:
            client.stream(name).close()
            output.result({"closed": True}, "closed")
        else:
            events = client.stream(name, ttl_seconds=ttl, max_length=max_length, max_bytes=max_bytes)
            count, offset = _append(events, files.blocking(append))
            if close:
                events.close()
            output.result({"appended": count, "last_offset": offset}, str(offset))


def _list(client: SyncDHTClient, prefix: str, limit: int | None) -> None:
    found = itertools.islice(_described(client, prefix), limit)
    if output.as_json():
        for fields in found:
            output.document(fields)
        return
    rows = [
        (
            output.printable(each["name"]),
            *(str(each[field]) for field in ("events", "bytes", "last_offset")),
            "closed" if each["closed"] else "open",
            output.time_text(each["expires_ms"]),
        )
        for each in output.listed(found, "there are no streams")
    ]
    if rows:
        output.table(("name", "events", "bytes", "last offset", "state", "expires"), rows)


def _described(client: SyncDHTClient, prefix: str) -> Iterator[dict[str, Any]]:
    for entry in client.iterate_entries(HEAD_PREFIX + prefix):
        if entry.value.startswith(MARK):
            yield described(entry.key, head_of(entry.value), entry.expires_ms)


def _print(events: Generator[StreamEvent[bytes], None, None], limit: int | None, *, flushes: bool) -> None:
    with contextlib.closing(events):
        for event in itertools.islice(events, limit):
            if output.as_json():
                fields = {"offset": event.offset, "writer": event.writer, "begins": event.begins}
                output.document(fields if event.begins else fields | output.value_field(event.value))
            else:
                output.row(str(event.offset), event.writer, *([] if event.begins else [output.value_text(event.value)]))
            if flushes:
                output.flush()  # The reader may be waiting for this line.


def _append(events: SyncStream[bytes], file: BinaryIO) -> tuple[int, int]:
    """Appends a file's lines, and returns their count and the last offset."""
    count = offset = 0
    try:
        for lines in _arriving_lines(file):
            offset = events.append_many(lines)
            count += len(lines)
    except DHTError:
        output.note(f"appended {output.count_text(count, 'line')} before this error")
        raise
    return count, offset or events.append_many([])


def _arriving_lines(file: BinaryIO) -> Iterator[list[bytes]]:
    """Yields the complete lines that are available, without waiting for more."""
    rest = b""
    while block := cast(io.BufferedIOBase, file).read1(READ_BYTES):
        *lines, rest = (rest + block).split(b"\n")
        if lines:
            yield [line.removesuffix(b"\r") for line in lines]
        if len(rest) > EVENT_BYTES_MAX + 1:
            raise InvalidValue(f"a line must be at most {EVENT_BYTES_MAX} bytes; got over {len(rest) - 1}")
    if rest:
        yield [rest]
