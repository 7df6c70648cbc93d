"""`agi-dht check-downgrade`: confirms that an earlier version can read everything that the nodes store."""

from __future__ import annotations

import asyncio
import re
import threading
import time
from collections.abc import Iterator
from typing import Any, TypeAlias

import click

from agi.core.dht.cli import output
from agi.core.dht.cli.commands.membership import wait_option
from agi.core.dht.cli.connection import cluster_options, connected
from agi.core.dht.client import SyncDHTClient
from agi.core.dht.client.api.base import core_of
from agi.core.dht.client.core.base import ClientCore
from agi.core.dht.client.sync.bridge import runner_of, unwrap
from agi.core.dht.errors import DHTError, InvalidRequest, NotReady, Reason, reason_of
from agi.core.dht.protocol.formats.vectors import DEFINITIONS, definition_of
from agi.core.dht.protocol.wire.snapshots import FORMATS
from agi.core.dht.queues.keys import KEYS, QueueKeys
from agi.core.dht.search.definitions import is_definition
from agi.core.dht.types import TIMEOUT_S_MAX

Version: TypeAlias = tuple[int, ...]

OLDEST = (0, 7, 0)
READS_LINKS = (0, 10, 0)
OPENS_FULL_STORE = (0, 10, 1)
KNOWS_TERMS_AND_PAUSES = (0, 11, 0)
POLL_S = 1.0
QUERY_S = 10.0


@click.command()
@click.argument("version")
@wait_option(60.0)
@cluster_options(timeout=False)
def check_downgrade(version: str, wait: float) -> None:
    """Check that the nodes can be downgraded to a version.

    Stop the programs that run transactions or jobs first. The command then waits until every node has responded and
    has finished the commits that VERSION cannot read, including those that a crash has left behind. The result holds
    until the next transaction. Exit code 13: it is not safe yet, and the output says why.

    --json prints {"safe", "obstacles": [messages]}.

    Example:

        agi-dht check-downgrade 0.9.1
    """
    target = _parse(version)
    if not wait > 0:
        raise InvalidRequest(f"--timeout must be greater than 0; got {wait:g}")
    end = time.monotonic() + wait
    clear_polls = 0
    with connected() as client:
        while True:
            states = runner_of(client)(_ask_all(core_of(unwrap(client)), max(QUERY_S, end - time.monotonic())))
            found = [*obstacles(target, states), *_changes(client.topology())]
            if target < KNOWS_TERMS_AND_PAUSES and not found:
                found = [*_keyword_collections(client), *_paused_queues(client)]
                if found:
                    break  # Waiting would not help.
            clear_polls = 0 if found else clear_polls + 1  # Repair may have copied a record between two answers.
            if clear_polls == 2 or (found and time.monotonic() + POLL_S > end):
                break
            threading.Event().wait(POLL_S if found else 0)
    verdict = f"it is {'not ' if found else ''}safe to downgrade to {version}"
    output.result({"safe": not found, "obstacles": found}, verdict)
    for obstacle in () if output.as_json() else found:
        output.line(obstacle)
    if found:
        raise click.exceptions.Exit(NotReady.exit_code)


def obstacles(target: Version, states: dict[str, Any]) -> Iterator[str]:
    """Yields what keeps each node from going back, given its answer or error."""
    for name, state in states.items():
        if isinstance(state, InvalidRequest) and reason_of(state) is Reason.UNKNOWN_QUERY:
            if target < OPENS_FULL_STORE:  # Later versions can read whatever it stores.
                yield f"{name} runs a version that cannot check its data: upgrade it first"
        elif isinstance(state, DHTError):
            yield f"{name} cannot be checked, so start it or remove it: {state}"
        else:
            if state["links"] and target < READS_LINKS:
                keys = output.keys_text(state["links"])
                yield f"{name} has {keys} with records of unfinished commits: stop all transactions"
            if state["was_full"] and target < OPENS_FULL_STORE:
                yield f"{name} has run out of space before: make sure that it has room, and run `agi-dht compact`"


def _paused_queues(client: SyncDHTClient) -> Iterator[str]:
    start = KEYS
    while (key := next(client.iterate_keys(KEYS, start=start, page_size=1), None)) is not None:
        queue, start = QueueKeys.of(key)
        if queue is not None and client.exists(queue.paused):
            yield f"the queue {queue.name!r:.80} is paused, but that version would run its jobs: resume or delete it"


def _keyword_collections(client: SyncDHTClient) -> list[str]:
    prefix = DEFINITIONS.decode()
    return [
        f"the collection {key.removeprefix(prefix)!r:.80} uses keyword search, so that version cannot read its items"
        for key, value in client.iterate(prefix)
        if is_definition(value) and definition_of(value).language
    ]


def _changes(topology: Any) -> list[str]:
    return ["a membership change is in progress"] if topology["in_transition"] else []


def _parse(version: str) -> Version:
    if not re.fullmatch(r"\d{1,4}\.\d{1,4}(\.\d{1,4})?", version):
        raise InvalidRequest(f"VERSION must look like 0.9.1; got {version!r:.40}")
    if (numbers := (*map(int, version.split(".")), 0)[:3]) < OLDEST:
        raise InvalidRequest(
            f"VERSION must be 0.7.0 or later; got {version}. Older versions need a copy of the old data"
        )
    return numbers


async def _ask_all(core: ClientCore, timeout_s: float) -> dict[str, Any]:
    session = core.live()

    async def ask(name: str) -> Any:
        try:
            return await session.query(name, FORMATS, timeout_s=min(timeout_s, TIMEOUT_S_MAX))
        except DHTError as error:
            return error

    names = sorted(session.cluster.nodes)
    return dict(zip(names, await asyncio.gather(*map(ask, names)), strict=True))
