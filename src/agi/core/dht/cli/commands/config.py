"""`agi-dht config`: shows a node's effective settings and where each one comes from."""

from __future__ import annotations

import asyncio
import contextlib
import os
from pathlib import Path

import click

from agi.core.dht.cli import output
from agi.core.dht.cli.connection import json_option
from agi.core.dht.errors import DHTError
from agi.core.dht.runtime.entry_point import FILE

config_option = click.option("--config", type=FILE, metavar="FILE", help="YAML file.")


@click.group(no_args_is_help=True)
def config() -> None:
    """Validate and show a node's settings."""


@config.command()
@config_option
@json_option
def check(config: Path | None) -> None:
    """Validate the settings in the file and in DHT_* environment variables.

    The first error is printed on one line, with its file and line or its variable. Exit code 11: a setting is invalid.

    --json prints {"ok": true, "settings": the number of explicit settings}.

    Example:

        agi-dht config check --config configs/dht_config.yaml
    """
    from agi.core.dht.config import load_config

    loaded = load_config(config, os.environ, {})
    if loaded.node.per_host > 1:
        from agi.core.dht.node.lifecycle.per_host import check_per_host

        check_per_host(loaded)
    output.result(
        {"ok": True, "settings": len(loaded.sources)},
        f"ok: {output.count_text(len(loaded.sources), 'setting')} given, the others have their defaults",
    )


@config.command()
@config_option
@click.option("--given", is_flag=True, help="Show only the settings that were set explicitly.")
@json_option
def show(config: Path | None, given: bool) -> None:
    """Show every setting, its value and where that comes from; passwords are masked.

    --json prints {"dht.network.port": {"value": text as in YAML, "source": text}, ...}.

    Examples:

        agi-dht config show --config configs/dht_config.yaml

        DHT_PORT=7100 agi-dht config show --given
    """
    from agi.core.dht.config import load_config
    from agi.core.dht.node.lifecycle.data_dir import find_data

    loaded = load_config(config, os.environ, {})
    if loaded.storage.backend == "rocksdb":
        with contextlib.suppress(DHTError):  # The node reports this error itself when it starts.
            loaded = asyncio.run(find_data(loaded, warn=False))
    rows = [row for row in loaded.describe() if not given or row[0] in loaded.sources]
    if output.as_json():
        output.document({key: {"value": value, "source": source} for key, value, source in rows})
    else:
        output.table(("setting", "value", "source"), rows, folded=("value", "source"))
