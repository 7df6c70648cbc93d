"""Reads checkpoints from the tables of LangGraph's SQLite and Postgres savers, for `migrate`.

The savers themselves are of no use here. They write to the database when they open it, and they deserialize values,
which turns objects into dicts unless the application's classes can be imported.
"""

from __future__ import annotations

import contextlib
import json
import re
import sqlite3
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import msgspec

from agi.core.dht.errors import ConnectFailed, InvalidRequest, InvalidValue
from agi.core.dht.integrations.langgraph.checkpoints import Copy, StepPlace
from agi.core.dht.integrations.langgraph.writes import Typed, Write

CONNECT_TIMEOUT_S = 30
_POSTGRES = re.compile(r"postgres(?:ql)?(?:\+\w+)?://", re.IGNORECASE)
"""Matches the scheme of a Postgres URL, with or without SQLAlchemy's driver name."""
_ADDRESS = ("host", "port", "dbname")
_TASKS = "__pregel_tasks"
_FORMATS: dict[str, Any] = {"msgpack": msgspec.msgpack, "json": msgspec.json}
_OF_CHECKPOINT = "thread_id = ? AND checkpoint_ns = ? AND checkpoint_id = ?"
_USE_PYTHON = "copy it from Python with copy_threads (agi-dht docs coming-from)"


class Tables:
    """The checkpoints of one saver, as of the moment when its database was opened."""

    _writes_table: str
    _value_column: str

    def __init__(self, connection: Any, name: str) -> None:
        self._connection = connection
        columns = self._columns("checkpoints")
        writes = self._columns(self._writes_table)
        if not {"thread_id", "checkpoint_ns", "checkpoint"} <= columns or not writes:
            raise InvalidRequest(f"{name} has no LangGraph checkpoint tables")
        if "checkpoint_id" not in columns:
            raise InvalidRequest(f"{name} belongs to a shallow saver: {_USE_PYTHON}")
        self._path_column = "task_path" if "task_path" in writes else "''"

    def threads(self) -> list[str]:
        return sorted(thread for (thread,) in self._rows("SELECT DISTINCT thread_id FROM checkpoints"))

    def places(self, thread: str) -> list[StepPlace]:
        """Returns the checkpoints of a thread and of its subgraphs, newest first."""
        rows = self._rows("SELECT checkpoint_id, checkpoint_ns FROM checkpoints WHERE thread_id = ?", thread)
        return [StepPlace(thread, namespace, checkpoint) for checkpoint, namespace in sorted(rows, reverse=True)]

    def read(self, place: StepPlace) -> Copy:
        """Returns a checkpoint with its values still serialized. Raises InvalidValue."""
        try:
            return self._read(place)
        except (ValueError, TypeError, KeyError) as error:
            raise InvalidValue(f"checkpoint {place.id} is unreadable: {error}") from None

    def _writes(self, place: StepPlace) -> list[Write]:
        columns = f"{self._path_column}, task_id, idx, channel, type, {self._value_column}"
        rows = self._rows(f"SELECT {columns} FROM {self._writes_table} WHERE {_OF_CHECKPOINT}", *place)
        return [
            Write(task, index, channel, path, _typed(kind, value))
            for path, task, index, channel, kind, value in sorted(rows, key=lambda row: row[:3])
        ]

    def _rows(self, query: str, *arguments: object) -> Sequence[Any]:
        rows: Sequence[Any] = self._connection.execute(query, arguments).fetchall()
        return rows

    def _columns(self, table: str) -> set[str]:
        raise NotImplementedError

    def _read(self, place: StepPlace) -> Copy:
        raise NotImplementedError


class _SqliteTables(Tables):
    """SqliteSaver serializes a checkpoint together with its channel values."""

    _writes_table = "writes"
    _value_column = "value"

    def _columns(self, table: str) -> set[str]:
        return {name for (name,) in self._rows("SELECT name FROM pragma_table_info(?)", table)}

    def _read(self, place: StepPlace) -> Copy:
        query = f"SELECT parent_checkpoint_id, type, checkpoint, metadata FROM checkpoints WHERE {_OF_CHECKPOINT}"
        [(parent, kind, whole, metadata)] = self._rows(query, *place)
        checkpoint, versions, values = _split(*_typed(kind, whole))
        metadata = _plain(json.loads(metadata or "{}"))
        return Copy(place, parent or None, checkpoint, metadata, versions, values, self._writes(place))


class _PostgresTables(Tables):
    """PostgresSaver stores a checkpoint as JSON with its primitive values, and other values as blobs."""

    _writes_table = "checkpoint_writes"
    _value_column = "blob"

    def _rows(self, query: str, *arguments: object) -> Sequence[Any]:
        return super()._rows(query.replace("?", "%s"), *arguments)

    def _columns(self, table: str) -> set[str]:
        return {
            name for (name,) in self._rows("SELECT attname FROM pg_attribute WHERE attrelid = to_regclass(?)", table)
        }

    def _read(self, place: StepPlace) -> Copy:
        query = f"SELECT parent_checkpoint_id, checkpoint, metadata FROM checkpoints WHERE {_OF_CHECKPOINT}"
        [(parent, checkpoint, metadata)] = self._rows(query, *place)
        versions = checkpoint["channel_versions"]
        values = {name: _plain(value) for name, value in (checkpoint.pop("channel_values", None) or {}).items()}
        blobs = self._rows(
            "SELECT channel, type, blob FROM checkpoint_blobs JOIN unnest(?::text[], ?::text[]) "
            "AS wanted (channel, version) USING (channel, version) WHERE thread_id = ? AND checkpoint_ns = ?",
            list(versions),
            list(map(str, versions.values())),
            place.thread,
            place.namespace,
        )
        values |= {channel: _typed(kind, blob) for channel, kind, blob in blobs if kind != "empty"}
        # Before format 4, a checkpoint's `Send` objects were stored only among the writes of its parent.
        if checkpoint["v"] < 4 and parent:
            sends = self._sends(place._replace(id=parent))
            if sends:
                values[_TASKS] = "msgpack", msgspec.msgpack.encode(sends)
                versions[_TASKS] = max(versions.values())
        return Copy(place, parent or None, _plain(checkpoint), _plain(metadata), versions, values, self._writes(place))

    def _sends(self, place: StepPlace) -> list[msgspec.Raw]:
        sends = [write.value for write in self._writes(place) if write.channel == _TASKS and write.value]
        if other := {kind for kind, _ in sends} - {"msgpack"}:
            raise InvalidValue(f"checkpoint {place.id} has tasks that are serialized as {min(other)}: {_USE_PYTHON}")
        return [msgspec.Raw(value) for _, value in sends]


def _typed(kind: str, value: bytes | None) -> Typed:
    if not isinstance(kind, str) or not isinstance(value, bytes | None):
        raise TypeError(f"a value must be bytes with a type name; got {type(value).__name__} with {kind!r}")
    return kind, value or b""


def _plain(value: object) -> Typed:
    """Serializes what a saver stored as plain JSON."""
    try:
        return "msgpack", msgspec.msgpack.encode(value)
    except OverflowError:  # MessagePack has no integers beyond 64 bits.
        return "json", json.dumps(value).encode()


def _split(kind: str, whole: bytes) -> tuple[Typed, dict[str, Any], dict[str, Typed]]:
    """Cuts the channel values out of a serialized checkpoint. Returns the rest, the channel versions and the values."""
    if kind.endswith("+aes"):
        cipher = _cipher()
        checkpoint, versions, values = _split(kind.removesuffix("+aes"), cipher.decrypt("aes", whole))

        def encrypted(value: Typed) -> Typed:
            return kind, cipher.encrypt(value[1])[1]

        return encrypted(checkpoint), versions, {channel: encrypted(value) for channel, value in values.items()}
    if kind not in _FORMATS:
        raise InvalidValue(f"it is serialized as {kind}, which only the application can read: {_USE_PYTHON}")
    codec = _FORMATS[kind]
    fields = codec.decode(whole, type=dict[str, msgspec.Raw])
    parts = codec.decode(fields.pop("channel_values"), type=dict[str, msgspec.Raw])
    values = {channel: (kind, bytes(value)) for channel, value in parts.items()}
    return (kind, codec.encode(fields)), codec.decode(fields["channel_versions"]), values


def _cipher() -> Any:
    from langgraph.checkpoint.serde.encrypted import EncryptedSerializer

    try:
        return EncryptedSerializer.from_pycryptodome_aes().cipher
    except (ImportError, ValueError) as error:
        raise InvalidValue(f"it is encrypted: {error}") from None


def open_tables(source: str) -> contextlib.AbstractContextManager[Tables]:
    """Opens a SQLite file or a Postgres URL for reading. Raises InvalidRequest or ConnectFailed, without passwords."""
    if scheme := _POSTGRES.match(source):
        return _open_postgres(f"postgresql://{source[scheme.end() :]}")
    with contextlib.suppress(OSError):
        if Path(source).is_file():
            return _open_sqlite(Path(source).resolve())
    shown = "" if re.search("[:=@]", source) else f"; got {source}"
    raise InvalidRequest(f"the source must be a SQLite file or a postgresql:// URL{shown}")


@contextlib.contextmanager
def _open_sqlite(path: Path) -> Iterator[Tables]:
    # Even a read-only connection creates -wal and -shm files, unless the database is declared immutable.
    idle = not any(Path(f"{path}-{log}").exists() for log in ("wal", "journal"))
    modified = path.stat().st_mtime_ns
    try:
        uri = f"{path.as_uri()}?mode=ro&immutable={idle:d}"
        with contextlib.closing(sqlite3.connect(uri, uri=True, timeout=CONNECT_TIMEOUT_S)) as connection:
            connection.execute("BEGIN")
            yield _SqliteTables(connection, str(path))
    except sqlite3.Error as error:
        raise InvalidRequest(f"cannot read {path}: {error}") from None
    if idle and path.stat().st_mtime_ns != modified:
        raise InvalidRequest(f"{path} changed while it was being copied: run the command again")


@contextlib.contextmanager
def _open_postgres(url: str) -> Iterator[Tables]:
    try:
        import psycopg
    except ImportError:
        raise InvalidRequest("copying from Postgres requires psycopg: pip install 'psycopg[binary]'") from None
    try:
        options = psycopg.conninfo.conninfo_to_dict(url)
    except (psycopg.Error, ValueError):
        options = None
    # libpq takes the rest of a password with an unescaped character for the host or the database, and prints it.
    if options is None or "?" in options.get("user", "") or any("@" in options.get(name, "") for name in _ADDRESS):
        raise InvalidRequest(
            "a Postgres URL must have the form postgresql://[USER:PASSWORD@]HOST[:PORT]/DATABASE[?OPTION=VALUE], with "
            "libpq's options and with special characters in the password percent-encoded"
        )
    try:
        with psycopg.connect(**{"connect_timeout": CONNECT_TIMEOUT_S, **options}) as connection:
            connection.read_only = True
            connection.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
            yield _PostgresTables(connection, f"the database {connection.info.dbname}")
    except psycopg.Error as error:
        raise ConnectFailed(f"cannot read from Postgres: {' '.join(str(error).split())}") from None
