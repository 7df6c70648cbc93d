"""Finds the manifests that use parts stored under another key's name (`Parts.claims`)."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable


async def named_by_claimants(
    list_claims: Callable[[], Awaitable[dict[str, str]]], named_by: Callable[[str], Awaitable[Iterable[str]]]
) -> set[str] | None:
    """Returns the parts that the claimants reference, or None if a claim was added meanwhile.

    A renamed manifest only ever moves to a later claim, so reading the claimants one by one, in order, cannot miss it.

    Args:
        list_claims: returns the claimant of each claim, in key order.
        named_by: reads a key, and returns the parts that its value references.
    """
    claims = await list_claims()
    named = {part for key in claims.values() for part in await named_by(key)}
    return named if not claims or (await list_claims()).keys() <= claims.keys() else None
