"""A LangGraph graph pauses for human input, and resumes on another machine after a node failure.

Run `python examples/langgraph_agent.py`. It starts a three-node cluster and kills one node while the graph is paused.
It requires the `langgraph` extra (docs/integrations.md).
"""

import asyncio
import tempfile
from pathlib import Path
from typing import TypedDict

from langgraph.graph import END, START, StateGraph
from langgraph.types import Command, interrupt

from agi.core.dht.integrations.langgraph import DHTSaver
from agi.core.dht.local import LocalCluster


class State(TypedDict):
    text: str
    approved: bool


def write(state: State) -> dict[str, str]:
    return {"text": "Dear Ada, the experiment is done."}  # A stand-in for a model call.


def review(state: State) -> dict[str, bool]:
    return {"approved": interrupt(f"Send this? {state['text']}") == "yes"}


builder = StateGraph(State)
builder.add_node("write", write)
builder.add_node("review", review)
builder.add_edge(START, "write")
builder.add_edge("write", "review")
builder.add_edge("review", END)
thread = {"configurable": {"thread_id": "letter-1"}}


async def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        async with LocalCluster(3, Path(folder)) as cluster:
            async with DHTSaver.connect(cluster.addresses) as saver:  # The first machine.
                state = await builder.compile(checkpointer=saver).ainvoke({}, thread)
                print(state["__interrupt__"][0].value)
            await cluster.kill(0)
            print("(a node was killed, and another machine continues)")
            async with DHTSaver.connect(cluster.addresses) as saver:
                state = await builder.compile(checkpointer=saver).ainvoke(Command(resume="yes"), thread)
                print("sent" if state["approved"] else "not sent")


if __name__ == "__main__":
    asyncio.run(main())
