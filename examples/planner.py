"""Several planners with the same request share one model call.

Start a node with `agi-dht serve`, then run `python examples/planner.py NAME` in two terminals at the same time. One of
them calls the model, which takes 2 s here, and both get its plan. Further arguments are node addresses.
"""

import asyncio
import sys

from agi.core.dht import DHTClient
from agi.core.dht.cognitive import PlanCache, PlanGraph, PlanStep

REQUEST = {"task": "make tea", "place": "kitchen"}


async def main(name: str, addresses: list[str]) -> None:
    async def ask_the_model() -> PlanGraph:
        print(f"{name} asks the model", flush=True)
        await asyncio.sleep(2)
        steps = ["boil water", "take a cup", "pour"]
        return PlanGraph(
            goal_text="make tea", steps=[PlanStep(index=i, description=step) for i, step in enumerate(steps)]
        )

    async with DHTClient.open(",".join(addresses)) as client:
        plan = await PlanCache(client, ttl_seconds=60).get_or_make(REQUEST, ask_the_model)
        print(f"{name} has the plan: {', '.join(step.description for step in plan.steps)}")


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit("usage: python examples/planner.py NAME [HOST:PORT ...]")
    asyncio.run(main(sys.argv[1], sys.argv[2:] or ["localhost:7000"]))
