"""A Claude agent's transcript survives the loss of its machine and a node failure.

Run `python examples/claude_agent_session.py`. It starts a three-node cluster and kills one node.

It requires the `claude-agent` extra (docs/integrations.md) but no model: `work` writes the entries that the SDK would.
A real agent uses the store with `ClaudeAgentOptions(session_store=store)`, and resumes with `resume=SESSION`.
"""

import asyncio
import tempfile
import uuid
from pathlib import Path

from claude_agent_sdk import get_session_messages_from_store, list_sessions_from_store, project_key_for_directory

from agi.core.dht.integrations.claude_agent import DHTSessionStore
from agi.core.dht.local import LocalCluster

SESSION = str(uuid.uuid4())


async def work(store: DHTSessionStore, said: list[tuple[str, str]]) -> None:
    """Adds messages to the transcript, each a child of the one before."""
    messages = await get_session_messages_from_store(store, SESSION)
    parent = messages[-1].uuid if messages else None
    for role, text in said:
        entry = {
            "type": role,
            "uuid": str(uuid.uuid4()),
            "parentUuid": parent,
            "sessionId": SESSION,
            "timestamp": "2026-01-01T00:00:00.000Z",
            "message": {"role": role, "content": text},
        }
        await store.append({"project_key": project_key_for_directory(), "session_id": SESSION}, [entry])
        parent = entry["uuid"]


async def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        async with LocalCluster(3, Path(folder)) as cluster:
            async with DHTSessionStore.connect(cluster.addresses) as store:  # The first machine.
                await work(store, [("user", "Count the stars."), ("assistant", "One, two, three ...")])
            await cluster.kill(0)
            print("(a node was killed, and another machine resumes the session)")
            async with DHTSessionStore.connect(cluster.addresses) as store:
                await work(store, [("user", "Go on."), ("assistant", "... four, five.")])
                print([session.first_prompt for session in await list_sessions_from_store(store)])
                for message in await get_session_messages_from_store(store, SESSION):
                    print(f"{message.type}: {message.message['content']}")


if __name__ == "__main__":
    asyncio.run(main())
