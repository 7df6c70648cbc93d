"""`agi-dht record`: decodes the records of the agent state services."""

from __future__ import annotations

import click
import msgspec

from agi.core.dht.cli import output
from agi.core.dht.cli.commands.keys import NOT_FOUND_EXIT_CODE
from agi.core.dht.cli.connection import cluster_options, connected


@click.command()
@click.argument("key")
@cluster_options(level=True)
def record(key: str) -> None:
    """Print an agent state record as JSON.

    The services in agi.core.dht.cognitive store sessions, plans, agents, skills and references as protobuf messages.
    `agi-dht scan session:` lists the session keys. Exit code 3: key not found.

    --json prints the same on one line.

    Examples:

        agi-dht record session:s1 | jq .recent

        agi-dht record agent:a1
    """
    from agi.core.dht.cognitive.record_types import record_of

    with connected(reads=True) as client:
        value = client.get(key)
    if value is None:
        output.note(f"not found: {key!r}")
        raise click.exceptions.Exit(NOT_FOUND_EXIT_CODE)
    data = msgspec.json.encode(record_of(key, value))
    output.write_json((data if output.as_json() else msgspec.json.format(data)) + b"\n")
