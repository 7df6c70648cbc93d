"""An OpenAI Agents SDK conversation continues on another machine after a node failure.

Run `python examples/openai_agents_chat.py`. It starts a three-node cluster and kills one node. It requires the
`openai-agents` extra (docs/integrations.md), and uses a scripted model instead of a real one.
"""

import asyncio
import tempfile
from pathlib import Path

from agents import Agent, Runner, set_tracing_disabled
from agents.testing import ScriptedModel, assistant_message

from agi.core.dht.integrations.openai_agents import DHTSession
from agi.core.dht.local import LocalCluster


async def chat(addresses: list[str], text: str, answer: str) -> None:
    """Simulates one run on a new machine with no local state."""
    agent = Agent("guide", model=ScriptedModel([[assistant_message(answer)]]))
    async with DHTSession.connect(addresses, session_id="ada") as session:
        result = await Runner.run(agent, text, session=session)
        print(f"user:  {text}\nagent: {result.final_output} ({len(await session.get_items())} items are kept)")


async def main() -> None:
    set_tracing_disabled(True)
    with tempfile.TemporaryDirectory() as folder:
        async with LocalCluster(3, Path(folder)) as cluster:
            await chat(cluster.addresses, "Hello, my name is Ada.", "Hello, Ada.")
            await cluster.kill(0)
            print("(a node was killed, and another machine continues)")
            await chat(cluster.addresses, "What is my name?", "Your name is Ada.")


if __name__ == "__main__":
    asyncio.run(main())
