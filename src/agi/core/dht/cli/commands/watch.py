"""`agi-dht watch`: streams key changes, one per line."""

from __future__ import annotations

import contextlib
import itertools

import click

from agi.core.dht.cli import output
from agi.core.dht.cli.argument import argument
from agi.core.dht.cli.connection import cluster_options, connected
from agi.core.dht.client.api.base import core_of
from agi.core.dht.client.core.base import ClientCore
from agi.core.dht.client.sync.bridge import runner_of, unwrap
from agi.core.dht.protocol.hlc import physical_ms


@click.command()
@argument("prefix", default="", help="Only keys with this prefix. Default: all keys.")
@click.option("--new", is_flag=True, help="Skip the current values, and print only changes.")
@click.option("--limit", type=click.IntRange(min=1), metavar="N", help="Stop after N lines. Default: never.")
@cluster_options()
def watch(prefix: str, new: bool, limit: int | None) -> None:
    """Print key changes as they happen.

    The current values are printed first, then one line per change: the key, a tab and the value. A deleted or expired
    key is printed without a tab. Intermediate values may be skipped, but the latest one is always delivered. Control
    characters and backslashes are escaped as \\n, \\\\, \\x00 and so on.

    --json prints one line per event: {"key", "version", "value" (text) or "value_base64"}, with "gone": true instead of
    the value for a deleted or expired key. {"complete": true} follows the initial values.

    Examples:

        agi-dht watch plan:

        agi-dht watch turn: --new --limit 1
    """
    with connected() as client, contextlib.ExitStack() as stack:
        started_ms = runner_of(client)(_now_ms(core_of(unwrap(client))))
        changes = stack.enter_context(client.watch(prefix=prefix))
        shown = itertools.count(1)
        began = False
        for event in changes:
            if event.complete:
                began = True
                if output.as_json() and not new:
                    output.document({"complete": True})
                output.flush()
                continue
            may_be_old = not began and event.value is not None
            if new and may_be_old and physical_ms(event.version) <= started_ms:
                continue  # Changes also arrive while the current values are loading.
            if output.as_json():
                about = {"key": event.key, **output.exact("version", event.version)}
                output.document(about | ({"gone": True} if event.value is None else output.value_field(event.value)))
            elif event.value is None:
                output.row(event.key)
            else:
                output.row(event.key, output.value_text(event.value))
            output.flush()  # The reader may be waiting for this line.
            if next(shown) == limit:
                return


async def _now_ms(core: ClientCore) -> int:
    return core.time.version_ms()
