"""The deliberate breaks since the last release. Everything else that it documents must keep working."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import NamedTuple


class Break(NamedTuple):
    """One change that makes users edit a program or a deployment.

    Attributes:
        changelog: how its line in CHANGELOG.md starts.
        differences: matches what `lost.py` reports for it, if that can see it.
        edits: its upgrade step for the release's programs, as (file, old text, new text).
    """

    changelog: str
    differences: str = ""
    edits: tuple[tuple[str, str, str], ...] = ()


BREAKS = (
    Break("A node admits only its own user, or a certificate."),
    Break(
        "Repair and rebalancing have higher rate limits.",
        r"dht\.(repair|migration)\.(bytes|build_keys)_per_s: default",
    ),
    Break("UCX requires `--insecure`"),
    Break("`certs user`, `show` and `rotate` use your personal CA", r"certs (user|show|rotate): certs was 'certs'"),
    Break("Data directories, dumps and logs are private."),
    Break(
        "A node has one port.", r"(?i)(data|http)_port|data_address|Exchange|Frame is|also_listening|no_further_port"
    ),
    Break("`put_large`, `get_large` and `delete_large` are gone", r"(put|get|delete)_large is gone|put: large is gone"),
    Break("A reader's `read` takes keywords only.", r"ValueReader: read: (offset|size) is no longer"),
    Break("The times of an `Entry`", r"(Entry|ValueReader): .*(created|updated|expires)_(at|ms) is"),
    Break(
        "`check-downgrade` is gone",
        r"check-downgrade is gone",
        (("docs/upgrading.md", "check-downgrade 0.9.1", "snapshot"),),
    ),
    Break("`OlderNode` is only a `ProtocolMismatch`", r"OlderNode: (is a: |retryable is gone)"),
    Break(
        "Aliases and old import paths are gone", r"Backend: made by: \S+ is gone|SimStore: (short|voting_refusal) is"
    ),
    Break("The Redis port refuses a `MULTI` or `MSET`", r"transaction_not_atomic is gone"),
    Break("`MSET` is [slower]"),
    Break("A Redis pipeline with several writes gets `ERR` in an outage"),
    Break("Oversized requests are [refused]"),
    Break("`storage.redis_url` ignores client options"),
    Break("A new node without peers holds Python clients"),
    Break("A new collection cannot overlap another"),
    Break("An item with over 8 MiB of metadata, vectors and terms is refused."),
    Break("Barriers belong to their launcher's job"),
    Break("A torchrun job with several hosts needs an `--rdzv-id`"),
    Break("Values that would change raise an error."),
    Break("Reading a job's result raises `InvalidValue`"),
    Break("`DHTSession` needs `openai-agents` 0.30."),
    Break("An append takes at most 10,000 turns."),
    Break("`take` raises `TimedOut` in an outage"),
    Break("`add` raises `OutcomeUnknown` sooner"),
    Break("`sys.exit(0)` inside a file's `with` block exits with 1"),
    Break("A store that opened read-only by itself raises `FolderUnusable`"),
    Break("The agent services raise the underlying error"),
    Break("`RocksDBBackend` syncs every write"),
    Break("`load` exits with 26 if rows repeat a key"),
    Break("`dump` exits with 26 if its keys changed meanwhile."),
    Break("A dump keeps expiry times"),
    Break("Text files are decoded strictly."),
    Break("`load` stops at a table with [two readings]"),
    Break("`snapshot --keep` spares the snapshots of earlier versions"),
)

HARMLESS = (r"Queue: submit_many: result_ttl was 86400.0",)  # It is still a day without `keys`, which are new.
"""Matches the differences that change no program's behavior."""


def unexplained(differences: Iterable[str]) -> list[str]:
    """Returns the differences from the last release that belong to no deliberate break."""
    patterns = [each.differences for each in BREAKS if each.differences] + list(HARMLESS)
    return [text for text in differences if not any(re.search(pattern, text) for pattern in patterns)]
