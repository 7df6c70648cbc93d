"""A LangGraph agent remembers a user across threads, after a node failure.

Run `python examples/langgraph_memory.py`. It starts a three-node cluster and kills one node. It requires the
`langgraph` extra (docs/integrations.md).
"""

import asyncio
import tempfile
from pathlib import Path

from langgraph.graph import END, START, MessagesState, StateGraph
from langgraph.runtime import Runtime

from agi.core.dht.integrations.langgraph import DHTStore
from agi.core.dht.local import LocalCluster


async def answer(state: MessagesState, runtime: Runtime) -> dict[str, list[str]]:
    """A stand-in for a model with long-term memory."""
    text = state["messages"][-1].content
    if text.startswith("I like "):
        await runtime.store.aput(("people", "ada"), "likes", {"what": text.removeprefix("I like ")})
        return {"messages": ["I will remember."]}
    likes = await runtime.store.aget(("people", "ada"), "likes")
    return {"messages": [f"You like {likes.value['what']}" if likes else "You have not told me."]}


builder = StateGraph(MessagesState)
builder.add_node("answer", answer)
builder.add_edge(START, "answer")
builder.add_edge("answer", END)


async def chat(addresses: list[str], text: str) -> None:
    async with DHTStore.connect(addresses) as store:
        state = await builder.compile(store=store).ainvoke({"messages": [text]})
        print(state["messages"][-1].content)


async def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        async with LocalCluster(3, Path(folder)) as cluster:
            await chat(cluster.addresses, "I like tea.")
            await cluster.kill(0)
            print("(a node was killed, and another machine continues)")
            await chat(cluster.addresses, "What do I like?")


if __name__ == "__main__":
    asyncio.run(main())
