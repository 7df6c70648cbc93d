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
    Break("A known key with other inputs raises `JobChanged`"),
    Break("After `retry=True` with a new body, the old handles raise `JobChanged`"),
    Break("A job with `key=` and `after=` lasts as long as its dependencies", r"Queue: submit: result_ttl was 86400"),
    Break("A dependency with a key takes 10 more bytes of a job's 4 MiB"),
    Break("`agi-dht queue --cancel` takes any other text than an id as a key"),
    Break("A late retry of gRPC's `AddJobs` may fail with UNKNOWN"),
    Break("`agi-dht queue --jobs`, `--job` and `--dead` print a job's key"),
    Break("The errors of a job with a key name it by that key"),
    Break("A group of ranks that spans jobs must set `AGI_DHT_JOB`"),
    Break("The hosts of a torchrun job must give the same `--master-addr`"),
    Break("A node refuses this machine's name if that resolves only to loopback"),
    Break("`launch` counts a machine once, however many names `--hosts` has for it"),
    Break("A path setting must not contain a variable or be a boolean"),
    Break("A restarted node without a majority admits only a new admin identity"),
    Break("`certs copy` keeps a host's CA if it is in use"),
    Break("A new local store is private, even in an existing directory"),
    Break("The chart does not generate a CA under `helm template` or Argo CD"),
    Break("A relative `AGI_DHT_HOME` is relative to the directory in which a node starts"),
    Break("Root gives a new personal CA to the owner of the home"),
    Break("An `MGET` no longer locks busy keys"),
    Break("A read or `MSET` of over 128 keys waits at most 4.5 s for other connections' large writes of them"),
    Break("`load` refuses more rows that have two readings"),
    Break(
        "Seven misleading metrics are gone",
        r"^metrics: dht_(operation(s|_duration_seconds)|failures|hints|peer_connected|keys|store_engine) is gone",
    ),
    Break('`status` and `top` no longer print "replication is whole"'),
    Break("Nodes and clients before 0.17.0 get `OlderNode`"),
)

HARMLESS: tuple[str, ...] = ()
"""Matches the differences that change no program's behavior."""


def unexplained(differences: Iterable[str]) -> list[str]:
    """Returns the differences from the last release that belong to no deliberate break."""
    patterns = [each.differences for each in BREAKS if each.differences] + list(HARMLESS)
    return [text for text in differences if not any(re.search(pattern, text) for pattern in patterns)]
