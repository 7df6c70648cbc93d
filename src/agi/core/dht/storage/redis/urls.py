"""The options of `storage.redis_url` that the Redis store uses."""

from __future__ import annotations

from urllib.parse import unquote

_OPTIONS = frozenset(("db", "username", "password", "host", "port", "path", "protocol", "socket_keepalive"))


def without_client_options(url: str) -> str:
    """Returns a URL with only the options that say how to reach the server, including those of TLS.

    redis-py lets a URL's options override its caller's. The URL may be shared with an application, but the store needs
    bytes as replies, a single connection, no retries and its own timeouts.
    """
    base, _, query = url.partition("?")
    names = ((option, unquote(option.partition("=")[0])) for option in query.split("&"))
    kept = [option for option, name in names if name in _OPTIONS or name.startswith("ssl")]
    return f"{base}?{'&'.join(kept)}" if kept else base
