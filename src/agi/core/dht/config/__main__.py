"""Writes the reference of all settings (`docs`) or the commented example file (`example`) to stdout."""

from __future__ import annotations

import sys
import textwrap
from collections.abc import Iterator
from itertools import groupby

from agi.core.dht.config.field_types import Knob
from agi.core.dht.config.settings import KNOBS, ROOT, Config, as_text

COMMON = (
    "cluster.bootstrap_nodes",
    "cluster.name",
    "node.id",
    "node.zone",
    "network.host",
    "network.port",
    "replication.factor",
    "storage.backend",
    "storage.path",
    "storage.wal_sync",
    "security.certs",
    "audit.level",
)
_HEAD = """\
# Configuration

Generated from `config/schema.py` by `make generate`; do not edit.

Most deployments need only these settings. The defaults of the others suit most clusters.
"""
_RULES = """\
## Where settings come from

A node takes each setting from the first of these sources that has it:

1. the command line, as in `agi-dht serve --config FILE --set network.timeout_ms=500`
2. the environment
3. the YAML file of `--config`; `configs/dht_config.yaml` shows all settings with their defaults
4. the default

`agi-dht config show --config FILE` prints every setting with its value and source. An unknown key, variable or value is
an error, and so is a key that the file gives twice. The error names the file and line, or the variable, and suggests
the closest valid key.

## Environment variables

Every setting has a variable `DHT_<GROUP>_<KEY>`, such as `DHT_STORAGE_WAL_SYNC` for `storage.wal_sync`. Two also have a
short name: `DHT_PORT` is `network.port`, and
`DHT_PEERS` is `cluster.bootstrap_nodes`. Lists are comma-separated. Every variable that starts with `DHT_` is treated
as a setting, except those that Kubernetes and Docker set for a service named `dht` or `dht-...`.

If a setting accepts an empty value, an empty variable sets it. `DHT_PEERS=` means no peers, so the node is a cluster of
one, and its log says so. For other settings an empty variable is treated as unset. On the command line an empty
`--peers`, `--advertise`, `--node-id` or `--replace` is an error, because it usually comes from an unset shell variable.

## Rules across settings

- `cluster.name`, `replication.factor`, `ring.virtual_nodes` and `ring.hash_algorithm` must match on all nodes of a
  cluster. Nodes that differ refuse each other, and report the difference.
- If a bootstrap node is on another machine, `network.host` must not be a loopback address unless
  `node.advertise` is set.
- The first node of a cluster has no bootstrap nodes, so by default it is reachable only from its own machine. To let
  other machines join, set `network.host` to its address, or set it to `0.0.0.0` and also set `node.advertise`.
- Each address of `cluster.force_start_without` must also be in `cluster.bootstrap_nodes`.
- `cluster.replaces` needs another member in `cluster.bootstrap_nodes`.
- `ring.virtual_nodes` x `node.weight` must be at most 65536.
- `health.probe_timeout_ms` must be at most half of `health.heartbeat_interval_ms`. `auto` uses the preset's value.
- `storage.backend: redis` needs `storage.redis_url`.
"""


def _groups() -> Iterator[tuple[str, str, list[tuple[str, Knob]]]]:
    """(group, its description, its settings) for each group."""
    for group, rows in groupby(KNOBS.items(), key=lambda row: row[0].split(".")[1]):
        description = " ".join((type(getattr(Config(), group)).__doc__ or "").split())
        yield group, description, [(key.rpartition(".")[2], row) for key, row in rows]


def _default(group: str, name: str) -> str:
    """The default in YAML notation."""
    value = Config().value(f"{ROOT}.{group}.{name}")
    if isinstance(value, tuple):
        return f"[{as_text(value)}]"
    text = as_text(value)
    return text if text and "{" not in text else f'"{text}"'


def _costs(row: Knob) -> str:
    costs = [f"{what}: {cost}." for what, cost in (("Higher", row.more), ("Lower", row.less)) if cost]
    return " ".join(costs)


def _link(setting: str) -> str:
    return f"[{setting}](#{setting.replace('.', '')})"


def _default_with_unit(setting: str) -> str:
    group, _, name = setting.partition(".")
    default = _default(group, name)
    unit = KNOBS[f"{ROOT}.{setting}"].unit
    return f"`{default}` ({unit})" if unit else f"`{default}`"


def _introduction() -> list[str]:
    settings = {key.partition(".")[2]: row for key, row in KNOBS.items()}
    lines = [_HEAD, "| setting | default | meaning |", "|---|---|---|"]
    for setting in COMMON:
        meaning = settings[setting].doc.partition(". ")[0].rstrip(".")
        lines.append(f"| {_link(setting)} | {_default_with_unit(setting)} | {meaning}. |")
    return [*lines, "", _RULES]


def docs() -> str:
    lines = _introduction()
    for group, description, rows in _groups():
        lines += [f"## {ROOT}.{group}", "", *textwrap.wrap(description, 118, break_on_hyphens=False), ""]
        for name, row in rows:
            accepts = row.kind.accepts[0].upper() + row.kind.accepts[1:]
            head = f"Default: {_default_with_unit(f'{group}.{name}')}. {accepts}."
            lines += [f"### {group}.{name}", ""]
            for paragraph in filter(None, [head, row.doc, _costs(row)]):
                lines += [*textwrap.wrap(paragraph, 118, break_on_hyphens=False), ""]
    return "\n".join(lines).rstrip("\n") + "\n"


_SCALED_SETTINGS = (
    "hints.bytes_max_mb",
    "requests.pending_bytes_max_mb",
    "search.memory_max_mb",
    "storage.cache_size_mb",
)
"""The limits that `Config.bytes_max` scales. The example must not set them."""


def example() -> str:
    lines = [
        "# All settings with their defaults. docs/reference/configuration.md explains the trade-offs.",
        "# Generated by `python -m agi.core.dht.config example > configs/dht_config.yaml`.",
        f"{ROOT}:",
    ]
    for group, description, rows in _groups():
        about = textwrap.wrap(description.replace("`", ""), 114, break_on_hyphens=False)
        lines += ["", *(f"  # {line}" for line in about), f"  {group}:"]
        for name, row in rows:
            unit = f" [{row.unit}]" if row.unit else ""
            comment = f"{row.doc} ({row.kind.accepts}){unit}".replace("`", "")
            lines += [f"    # {line}" for line in textwrap.wrap(comment, 112, break_on_hyphens=False)]
            if f"{group}.{name}" in _SCALED_SETTINGS:
                lines += ["    # Unless it is set, it is lower on a machine with little memory."]
            lines += [f"    {'# ' * (f'{group}.{name}' in _SCALED_SETTINGS)}{name}: {_default(group, name)}", ""]
        lines.pop()
    return "\n".join(lines) + "\n"


def main(arguments: list[str]) -> int:
    writers = {"docs": docs, "example": example}
    if len(arguments) != 1 or arguments[0] not in writers:
        sys.stderr.write("usage: python -m agi.core.dht.config docs|example\n")
        return 2
    sys.stdout.write(writers[arguments[0]]())
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
