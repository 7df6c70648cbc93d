"""The names that version 0.8.0 had here, and that are now in parts/reassembly.py."""

from __future__ import annotations

from agi.core.dht.parts.reassembly import (
    MANIFESTS,
    READ_KEYS,
    READS_MAX,
    ReadRecords,
    reassemble,
    reassemble_page,
    reassemble_record,
    stored_form,
)

__all__ = [
    "MANIFESTS",
    "READS_MAX",
    "READ_KEYS",
    "ReadRecords",
    "reassemble",
    "reassemble_page",
    "reassemble_record",
    "stored_form",
]
