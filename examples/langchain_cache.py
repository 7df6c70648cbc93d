"""A shared LangChain cache: the model is called once, although another machine repeats the prompt after a node failure.
That machine also reads a document that the first one stored.

Run `python examples/langchain_cache.py`. It starts a three-node cluster and kills one node. It requires the `langchain`
extra (docs/integrations.md).
"""

import asyncio
import tempfile
from pathlib import Path

from langchain_core.language_models import GenericFakeChatModel
from langchain_core.messages import AIMessage

from agi.core.dht.integrations.langchain import DHTByteStore, DHTCache
from agi.core.dht.local import LocalCluster


async def ask(addresses: list[str], answer: str) -> None:
    """Simulates a new machine that prompts a model, which would give this answer on a cache miss."""
    async with DHTCache.connect(addresses, ttl_seconds=86_400) as cache:
        model = GenericFakeChatModel(messages=iter([AIMessage(answer)]), cache=cache)
        print((await model.ainvoke("How many stars are there?")).content)


async def store(addresses: list[str], text: str) -> None:
    async with DHTByteStore.connect(addresses, prefix="documents:") as documents:
        await documents.amset([("stars.txt", text.encode())])


async def read(addresses: list[str]) -> None:
    async with DHTByteStore.connect(addresses, prefix="documents:") as documents:
        (found,) = await documents.amget(["stars.txt"])
        print("stars.txt:", found.decode() if found is not None else "is missing")


async def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        async with LocalCluster(3, Path(folder)) as cluster:
            await store(cluster.addresses, "We see 6,000 of them.")
            await ask(cluster.addresses, "As many as I was paid to count.")
            await cluster.kill(0)
            print("(a node was killed, and another machine sends the same prompt)")
            await read(cluster.addresses)
            await ask(cluster.addresses, "This answer would cost money again.")


if __name__ == "__main__":
    asyncio.run(main())
