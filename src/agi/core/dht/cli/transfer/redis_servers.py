"""Connects to the Redis server that `load` reads, or to every primary of a Redis Cluster.

No error message contains the URL, because a mistyped URL can have its password anywhere.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any
from urllib.parse import urlsplit

from agi.core.dht.errors import ConnectFailed, InvalidRequest

try:
    import redis
except ImportError:
    raise InvalidRequest("importing from Redis requires the redis package: pip install redis") from None

TIMEOUT_S = 30.0
SLOTS = 16384
_SCHEMES = {"redis": "redis", "rediss": "rediss", "valkey": "redis", "valkeys": "rediss", "unix": "unix"}
_MALFORMED = (
    "a Redis URL must have the form redis://[USER:PASSWORD@]HOST[:PORT][/DATABASE][?OPTION=VALUE], with redis-py's "
    "options and with special characters in the password percent-encoded"
)
_CREDENTIAL = re.compile(r"(?:^|&)(?:username|password)=[^&]*")


def options_of(url: str) -> dict[str, Any]:
    """Returns the connection options in a URL. Raises InvalidRequest."""
    scheme, _, rest = url.partition("://")
    if scheme.lower() not in _SCHEMES:
        raise InvalidRequest(f"a URL must start with one of {', '.join(f'{each}://' for each in _SCHEMES)}")
    url = f"{_SCHEMES[scheme.lower()]}://{rest}"
    try:
        parts = urlsplit(url)
        options: dict[str, Any] = redis.connection.parse_url(url)  # type: ignore[no-untyped-call]  # not annotated
    except ValueError:
        raise InvalidRequest(_MALFORMED) from None
    # redis-py reads database 0 if the path is not a number, and takes a password that ends early for the host.
    has_database = parts.scheme == "unix" or re.fullmatch(r"/?\d*/?", parts.path)
    if not has_database or "#" in url or "@" in _CREDENTIAL.sub("", parts.query):
        raise InvalidRequest(_MALFORMED)
    return options


def is_error(reply: object) -> bool:
    return isinstance(reply, redis.ResponseError)


def is_redirect(reply: object) -> bool:
    """Whether a Redis Cluster node replied that another node serves the key."""
    return isinstance(reply, redis.exceptions.AskError)  # MOVED is a subclass.


def fields_of(reply: Any) -> dict[bytes, Any]:
    """Converts a map, which RESP2 sends as a flat list, to a dict."""
    return dict(zip(reply[::2], reply[1::2], strict=True))


class Server:
    """A connection to one Redis server, opened by the first call. Every method raises ConnectFailed if it fails.

    It always uses RESP2, which every server speaks, and returns the replies without redis-py's conversions, which
    differ between its versions.
    """

    def __init__(self, options: dict[str, Any]) -> None:
        self._options = options
        self.name = (
            f"unix://{options['path']}"
            if "path" in options
            else f"redis://{options.get('host', 'localhost')}:{options.get('port', 6379)}"
        )
        settings = {"socket_timeout": TIMEOUT_S, **options, "protocol": 2, "decode_responses": False}
        try:
            self._connection: Any = redis.ConnectionPool(**settings).make_connection()
        except (TypeError, ValueError, redis.RedisError):
            raise InvalidRequest(_MALFORMED) from None
        self._run_id: str | None = None

    def close(self) -> None:
        self._connection.disconnect()

    def call(self, *command: Any) -> Any:
        """Returns the reply to a command that must succeed."""
        [reply] = self.pipeline([command])
        if is_error(reply):
            raise self._failure(reply)
        return reply

    def pipeline(self, commands: Sequence[Sequence[Any]]) -> list[Any]:
        """Returns the reply to each command, or the error that the server replied with."""
        try:
            return self._exchange(commands)
        except ConnectFailed:
            # Servers close idle connections. A restarted server has other cursors, so a scan would miss keys.
            run_id = self._run_id
            self._run_id = None
            if run_id is None or self.info().get("run_id") != run_id:
                raise
            return self._exchange(commands)

    def _exchange(self, commands: Sequence[Sequence[Any]]) -> list[Any]:
        try:
            self._connection.send_packed_command(self._connection.pack_commands(commands))
            return [self._reply() for _ in commands]
        except (redis.RedisError, OSError) as error:
            self.close()
            raise self._failure(error) from None

    def _reply(self) -> Any:
        try:
            return self._connection.read_response()
        except redis.ResponseError as error:
            return error

    def _failure(self, error: Exception) -> ConnectFailed:
        reason = str(error).partition(", with args")[0]  # A server without AUTH repeats the password there.
        return ConnectFailed(f"cannot read from {self.name}: {reason}")

    def info(self) -> dict[str, str]:
        """Returns the fields of INFO, or none if the user may not run it."""
        [reply] = self.pipeline([("INFO",)])
        lines = [] if is_error(reply) else reply.decode(errors="replace").splitlines()
        found = dict(line.split(":", 1) for line in lines if ":" in line)
        self._run_id = found.get("run_id")
        return found

    def mode(self) -> str:
        """Returns "standalone", "cluster" or "sentinel"."""
        info = self.info()
        if mode := info.get("redis_mode") or info.get("server_mode"):
            return mode
        return str(self._hello().get(b"mode", b"standalone").decode())

    def _hello(self) -> dict[bytes, Any]:
        [hello] = self.pipeline([("HELLO", 2)])  # Every user may run it.
        return {} if is_error(hello) else fields_of(hello)

    def staleness_warning(self) -> str:
        """Returns a warning if this server is a replica that is out of sync with its primary, or an empty string."""
        if self.info().get("master_link_status", "up") != "up":
            return "this replica is not in sync with its primary, so keys may be missing or out of date"
        return ""

    def is_replica(self) -> bool:
        return self._hello().get(b"role") == b"replica"

    def select(self, database: int) -> None:
        if database != self._connection.db:
            self.call("SELECT", database)
            self._connection.db = database  # For reconnecting.

    def primaries(self) -> tuple[dict[Server, set[int]], int]:
        """Returns the primaries of this node's cluster with their hash slots, and how many slots have none."""
        slots: dict[tuple[str, int], set[int]] = {}
        for first, last, (host, port, *_), *_ in self.call("CLUSTER", "SLOTS"):
            # A node that does not know its own address is reached at the one that the client used.
            address = host.decode() if host not in (None, b"", b"?") else self._options.get("host", "localhost")
            slots.setdefault((address, port), set()).update(range(first, last + 1))
        shared = self._options
        if "path" in shared:
            shared = {name: value for name, value in shared.items() if name not in ("path", "connection_class")}
        servers = {Server({**shared, "host": host, "port": port}): own for (host, port), own in slots.items()}
        return servers, SLOTS - sum(map(len, slots.values()))

    def slots(self) -> tuple[int, set[int]] | None:
        """Returns this cluster node's configuration epoch and hash slots, or None while it is migrating a slot."""
        nodes = [line.split() for line in self.call("CLUSTER", "NODES").decode().splitlines()]
        own = next(node for node in nodes if "myself" in node[2])
        if any(each.startswith("[") for each in own[8:]):
            return None
        ranges = [each.split("-") for each in own[8:]]
        return int(own[6]), {slot for ends in ranges for slot in range(int(ends[0]), int(ends[-1]) + 1)}
