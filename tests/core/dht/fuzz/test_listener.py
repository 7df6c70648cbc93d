"""A well-formed message never causes an unexpected error in a node. `make fuzz` tries more inputs."""

from __future__ import annotations

import pytest
from listener import fuzz_answers, fuzz_node


@pytest.mark.parametrize("seed", range(3))
async def test_node_survives_nonsensical_requests(seed: int) -> None:
    await fuzz_node(seed, 300)


async def test_node_survives_nonsensical_replies() -> None:
    await fuzz_answers(0, 60)
