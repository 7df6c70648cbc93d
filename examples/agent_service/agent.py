"""The agent and its worker. web.py runs one worker, and each `python examples/agent_service/agent.py` adds another."""

import asyncio
import os
import random
from collections.abc import AsyncIterator
from contextlib import suppress

from agi.core.dht import TEXT, DHTClient, Json, Stream

STORE = os.environ.get("AGI_DHT_CONNECT", "./state")  # a directory, or the addresses of a cluster
MAX_TOKENS = 200
HOUR = 3600
dice = random.Random()


async def model(prompt: str) -> AsyncIterator[str]:
    """A scripted model. Like a real one, it streams its answer, and words it differently each time."""
    task, _, text = prompt.partition(": ")
    if task == "plan":
        answer = "\n".join(f"{aspect} of {text}" for aspect in dice.sample(["history", "uses", "cost", "risks"], 3))
    else:
        answer = f"{dice.choice(['In short', 'To sum up', 'All in all'])}, this is known. {text}"
    for word in answer.split(" ")[:MAX_TOKENS]:
        await asyncio.sleep(0.1)
        yield f"{word} "


async def search(query: str) -> str:
    """A scripted tool. Ask about Atlantis to see a run fail."""
    await asyncio.sleep(0.5)
    if "atlantis" in query.lower():
        raise LookupError(f"no sources on the {query}")
    return f"There are {dice.randint(2, 99)} sources on the {query}."


class Agent:
    """Researches a topic, drafts a report, and publishes it once a person has approved it."""

    def __init__(self, client: DHTClient) -> None:
        self.client = client
        self.runs = client.queue("runs", codec=Json(), lease=5)  # A dead worker's jobs move on after 5 s.
        self.tools = client.queue("tools", codec=Json(), lease=5, tries=2)
        self.tokens = client.rate_limit("model", per_minute=20_000, burst=2_000)  # shared by all workers

    def output(self, run_id: str) -> Stream[str]:
        return self.client.stream(f"run {run_id}", codec=TEXT, ttl_seconds=48 * HOUR)

    async def run(self, topic: str) -> str:
        """Starts again after each wait or crash. The calls that have finished then return their stored values."""
        job = self.runs.current_job()
        plan = await job.step("plan", self.generate, "plan", topic)
        found = await job.gather("research", plan.strip().splitlines(), queue=self.tools)
        draft = await job.step("draft", self.generate, "draft", " ".join(found))
        if not await job.ask("Publish this draft?", draft, timeout=HOUR):
            return "not published"
        await job.step("publish", self.client.put, f"report:{job.id}", draft.encode())
        return "published"

    async def generate(self, task: str, text: str) -> str:
        """Streams the model's answer. If the step runs again, its new writer tells readers to drop the old tokens."""
        output = self.output(self.runs.current_job().id)
        tokens = []
        async with self.tokens.reserve(MAX_TOKENS) as use, output.writer(task) as writer:
            async for token in model(f"{task}: {text}"):
                await writer.write(token)
                tokens.append(token)
            use.amount = len(tokens)
        return "".join(tokens)

    async def work(self) -> None:
        await asyncio.gather(self.runs.work(self.run, concurrency=8), self.tools.work(search, concurrency=8))


async def main() -> None:
    async with DHTClient.open(STORE, timeout=10) as client:
        await Agent(client).work()


if __name__ == "__main__":
    with suppress(KeyboardInterrupt):
        asyncio.run(main())
