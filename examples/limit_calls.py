"""Limit agents to three concurrent model calls, through a node failure.

Run `python examples/limit_calls.py` with the `pydantic-ai` extra installed. It starts a three-node cluster. Agents in
other processes and on other hosts would share the same limit.
"""

import asyncio

from pydantic_ai import Agent, ConcurrencyLimitedModel
from pydantic_ai.messages import ModelMessage, ModelResponse, TextPart
from pydantic_ai.models.function import AgentInfo, FunctionModel

from agi.core.dht.integrations.pydantic_ai import DHTConcurrencyLimiter
from agi.core.dht.local import LocalCluster

running = most = 0


async def answer(messages: list[ModelMessage], info: AgentInfo) -> ModelResponse:
    """A stand-in for a model."""
    global running, most
    running += 1
    most = max(most, running)
    await asyncio.sleep(0.2)
    running -= 1
    return ModelResponse(parts=[TextPart("ok")])


async def ask(limiter: DHTConcurrencyLimiter, questions: int) -> None:
    agent = Agent(ConcurrencyLimitedModel(FunctionModel(answer), limiter=limiter))
    await asyncio.gather(*(agent.run("How are you?") for _ in range(questions)))
    print(f"{questions} questions answered, at most {most} at a time")


def main() -> None:
    with (
        LocalCluster(3) as cluster,
        DHTConcurrencyLimiter.connect(cluster.addresses, max_running=3, prefix="test-model:") as limiter,
    ):
        asyncio.run(ask(limiter, 10))
        cluster.kill(0)
        print("(a node was killed)")
        asyncio.run(ask(limiter, 10))


if __name__ == "__main__":
    main()
