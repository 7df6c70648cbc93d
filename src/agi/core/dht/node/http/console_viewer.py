"""What the browser behind one request of the console has asked for, and what it may see and change."""

from __future__ import annotations

import ipaddress
from collections.abc import Callable
from urllib.parse import parse_qsl

from agi.core.dht import system
from agi.core.dht.errors import AccessDenied, InvalidRequest, NotFound
from agi.core.dht.node.handlers.prefix_stats import prefix_of
from agi.core.dht.node.http.console_source import Source
from agi.core.dht.node.http.server import PageRequest
from agi.core.dht.protocol.access import EVERY, prefix_end
from agi.core.dht.protocol.formats.record import HEADER
from agi.core.dht.protocol.wire.messages import Scan
from agi.core.dht.queues.keys import QueueKeys
from agi.core.dht.runtime.clock import Clock
from agi.core.dht.types import SCAN_LIMIT_MAX, Consistency, encode_key

SCAN_MS = 1500
LISTING_TIME_LIMIT_S = 1.0
"""How long a listing goes on reading pages in search of matches, such as held locks among free ones."""
LOCAL_HOSTS = ("localhost", "127.0.0.1", "[::1]")


class Viewer:
    """The sender of one request. `address` is the node's advertised one, at which its own machine sees keys too."""

    def __init__(self, request: PageRequest, source: Source, clock: Clock, address: str) -> None:
        self.source = source
        self._request = request
        self._clock = clock
        self._address = address
        self._asked = dict(parse_qsl(request.query, keep_blank_values=True))
        self._readable_queues: dict[str, bool] = {}

    def asked(self, name: str) -> str:
        """Returns a parameter of the request, or an empty string."""
        return self._asked.get(name, "")

    def asked_number(self, name: str) -> int:
        """Returns a parameter of the request, or 0. Raises InvalidRequest."""
        text = self.asked(name)
        if text and not (text.isdecimal() and len(text) < 20):
            raise InvalidRequest(f"{name} must be a whole number; got {text!r:.40}")
        return int(text or 0)

    def check(self, key: bytes | None) -> None:
        """Raises AccessDenied if the browser may not see keys, or this particular key."""
        request = self._request
        if request.who is None:
            reason = refused(request, self._address)
            if reason:
                raise AccessDenied(reason)
        elif key is not None and not self.source.reads(request.who, key):
            self.source.audit_denial(request.peer, request.who, key)
            raise AccessDenied(f"{request.who} may not read this key")

    def audit(self, what: str, key: bytes) -> None:
        """Records a read in the audit log. Raises StorageError if it cannot be logged."""
        self.source.audit_read(self._request.peer, self._request.who, what, [key])

    def readable_queue(self) -> str:
        """Returns the `queue` of the request, and audits the read. Raises AccessDenied, InvalidKey."""
        queue = self.asked("queue")
        prefix = encode_key(QueueKeys(queue).prefix)
        self.check(prefix)
        self.audit("scan", prefix)
        return queue

    def may_read_queue(self, queue: str) -> bool:
        """Returns whether the user may see the jobs of a dependency's or a child's queue, and if so audits the read."""
        if queue not in self._readable_queues:
            who = self._request.who
            prefix = QueueKeys(queue).prefix.encode()
            self._readable_queues[queue] = who is None or self.source.reads(who, prefix)
            if self._readable_queues[queue]:
                self.audit("get", prefix)
        return self._readable_queues[queue]

    def authorize_queue_write(self, queue: str, what: str) -> None:
        """Audits a change of a queue. Raises AccessDenied unless the user may write it."""
        self.source.authorize_queue_write(self._request.peer, self._request.who, queue, what)

    async def check_queue_exists(self, queue: str) -> None:
        """Raises NotFound unless the queue has any key. Pausing a mistyped queue would create it."""
        start = QueueKeys(queue).prefix.encode()
        end = prefix_end(start)
        while start:
            page = await self.source.scan(Scan(0, Consistency.QUORUM, SCAN_MS, start, end, 1, keys_only=True))
            if page.keys:
                return
            start = page.next
        raise NotFound(f"there is no queue {queue!r:.80}")

    async def matching(
        self,
        prefix: bytes,
        start: bytes,
        limit: int,
        keep: Callable[[bytes], object] | None = None,
        *,
        only_plain: bool = False,
        is_sparse: bool = False,
    ) -> tuple[dict[bytes, bytes], bytes]:
        """Returns up to `limit` keys under `prefix` that the user may read, and the key at which to continue if there
        may be more. With `keep`, also reads their records, and returns only those whose value `keep` accepts. With
        `only_plain`, skips the keys that have a prefix of their own. `is_sparse` says that `keep` accepts few.

        Only ranges that the user may read are scanned, so the continuation key reveals no other key.
        """
        who = self._request.who
        until = self._clock.monotonic() + LISTING_TIME_LIMIT_S
        allowed = EVERY if who is None else self.source.readable(who)
        ranges = {max(prefix, each) for each in allowed if each.startswith(prefix) or prefix.startswith(each)}
        page_keys = SCAN_LIMIT_MAX if is_sparse else min(SCAN_LIMIT_MAX, limit + 1)

        found: dict[bytes, bytes] = {}
        for first in sorted(ranges):
            start = max(start, first)
            end = prefix_end(first)
            while not end or start < end:
                page = await self.source.scan(Scan(0, Consistency.QUORUM, SCAN_MS, start, end, page_keys, not keep))
                for key, record in zip(page.keys, page.records if keep else [b""] * len(page.keys), strict=True):
                    matches = (keep is None or keep(record[HEADER:])) and not (only_plain and prefix_of(key))
                    if matches and (who is None or self.source.reads(who, key)):
                        if len(found) == limit:
                            return found, key
                        found[key] = record

                following = page.next
                if only_plain and (skipped := prefix_of(following)):
                    following = prefix_end(skipped)
                if following and self._clock.monotonic() > until:
                    return found, following
                if not (start := following or end):
                    return found, b""
        return found, b""


def refused(request: PageRequest, address: str = "") -> str:
    """Returns why this browser may not see keys, or an empty string. The Host check prevents DNS rebinding."""
    is_proxied = {"forwarded", "x-forwarded-for", "x-real-ip", "via"} & request.headers.keys()
    if is_proxied or not _is_from_this_machine(request):
        command = f"agi-dht console --connect {system.quote(address)}" if address else "agi-dht console"
        return f"keys are shown only to browsers on the node's machine: on yours, run `{command}`"
    host = request.headers.get("host", "")
    name = host if host.endswith("]") else host.rpartition(":")[0] or host
    if not name or name.lower() not in (*LOCAL_HOSTS, address.rpartition(":")[0].lower()):
        return f"keys are shown only under http://localhost, not under {host!r:.80}"
    return ""


def _is_from_this_machine(request: PageRequest) -> bool:
    try:
        peer = ipaddress.ip_address(request.peer.partition("%")[0])
    except ValueError:
        return False
    return (getattr(peer, "ipv4_mapped", None) or peer).is_loopback or request.peer == request.reached
