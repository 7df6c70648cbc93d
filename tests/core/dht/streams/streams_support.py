"""Helpers for the tests of event streams."""

from __future__ import annotations

import asyncio
import random

from cluster import LOST

from agi.core.dht.node.garbage.orphan_gc import OrphanCollector
from agi.core.dht.parts import parts_below, parts_of
from agi.core.dht.protocol.formats.streams import head_of


async def listed(events):
    return [event async for event in events]


async def values_of(events):
    return [event.value async for event in events]


def following(stream, after=None, **options):
    """Returns the list of the events that a new follower has received, and its task."""
    seen = []

    async def follow():
        async for event in stream.follow(after, **options):
            seen.append(event)

    return seen, asyncio.create_task(follow())


async def chores_done(*clients):
    while tasks := [task for client in clients for task in client._core.upkeep]:
        await asyncio.wait(tasks)


async def head_in(client, name):
    return head_of(await client.get(f"stream:{name}"))


async def stored_chunks(client):
    return {key async for key in client.iterate_keys("stream+part:")}


async def referenced_chunks(client, name):
    head = await client.get(f"stream:{name}")
    found = parts_of(f"stream:{name}", head)
    for key in found:
        found += parts_below(key, await client.get(key))
    return set(found)


async def collect_orphans(cluster):
    for collector in 2 * [OrphanCollector(node, random.Random(1), 0) for node in cluster.living()]:
        await collector.sweep()


def cut_off(cluster, host):
    """Drops all messages from and to a host. Returns the function that ends this."""
    return cluster.rule(lambda source, destination, _: LOST if host in (source, destination) else None)


def lose_replies(cluster, host):
    return cluster.rule(lambda _, destination, message: LOST if destination == host else None)
