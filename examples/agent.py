"""An agent whose conversation survives a node failure and a restart of the agent itself.

Run `python examples/agent.py`. It starts a three-node cluster and kills one node halfway through.
"""

import asyncio
import re
import tempfile
from collections.abc import Sequence
from pathlib import Path

from agi.core.dht import DHTClient
from agi.core.dht.cognitive import Sessions, Turn
from agi.core.dht.local import LocalCluster


def model(turns: Sequence[Turn], text: str) -> str:
    """A stand-in for a language model. It knows only the turns that it is given."""
    if "what is my name" in text.lower():
        names = [found[1] for turn in turns if (found := re.search(r"my name is (\w+)", turn.text, re.IGNORECASE))]
        return f"Your name is {names[-1]}." if names else "You have not told me."
    return "I see."


async def agent(addresses: list[str], session_id: str, said: list[str]) -> None:
    """One run of the agent. It keeps no local state."""
    async with DHTClient.open(",".join(addresses)) as client:
        sessions = Sessions(client)
        await sessions.create(session_id, exist_ok=True)
        for text in said:
            reply = model(await sessions.turns(session_id, 20), text)
            await sessions.append(session_id, [Turn(speaker="user", text=text, reply=reply)])
            print(f"user:  {text}\nagent: {reply}")


async def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        async with LocalCluster(3, Path(folder)) as cluster:
            await agent(cluster.addresses, "s1", ["Hello, my name is Ada.", "I like tea."])
            await cluster.kill(0)
            print("(a node was killed, and the agent is restarted)")
            await agent(cluster.addresses, "s1", ["What is my name?"])


if __name__ == "__main__":
    asyncio.run(main())
