"""Spreads model calls over worker processes under a shared rate limit, and gathers the answers with a progress bar.

    python examples/model_calls.py localhost:7000

The workers could run on any hosts. Replace `ask_model` with a call to your model.
"""

import multiprocessing
import sys
import time

from rich.progress import track

from agi.core.dht import SyncDHTClient

QUEUE = "model calls"


def ask_model(prompt: bytes) -> dict[str, object]:
    time.sleep(0.1)  # noqa: TID251  # This stands for the model's latency.
    return {"answer": prompt.decode().upper(), "tokens": len(prompt.split())}


def work(address: str) -> None:
    with SyncDHTClient.open(address) as client:
        client.queue(QUEUE).work(ask_model, concurrency=4, idle=0)


def main(address: str) -> None:
    with SyncDHTClient.open(address) as client:
        queue = client.queue(QUEUE)
        queue.set_limits(running=6, per_second=20)
        jobs = queue.submit_many(f"summarise document {number}".encode() for number in range(40))
        workers = [multiprocessing.get_context("spawn").Process(target=work, args=(address,)) for _ in range(2)]
        for worker in workers:
            worker.start()
        answers = [job.result() for job in track(queue.as_completed(jobs), "asking", total=len(jobs))]
        for worker in workers:
            worker.join()
    print(f"{len(answers)} answers, {sum(answer['tokens'] for answer in answers)} tokens")


if __name__ == "__main__":
    main(sys.argv[1] if len(sys.argv) > 1 else "localhost:7000")
