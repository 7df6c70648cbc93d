"""A pipeline that fans out over documents, joins their word counts, and survives a kill.

    python examples/pipeline.py ./state

The first run is killed in the middle of a job. The second runs the same code, and does only what is left.
"""

import multiprocessing
import os
import sys

from agi.core.dht import Json, SyncDHTClient

DOCUMENTS = {f"document {number}": "word " * number for number in range(1, 11)}


def run(address: str, killed_at: str | None = None) -> None:
    with SyncDHTClient.open(address) as client:
        queue = client.queue("word counts", codec=Json(), lease=2)
        counts = queue.submit_many(DOCUMENTS.values(), keys=DOCUMENTS)
        total = queue.submit(None, key="total", after=counts)

        def work(text: str | None) -> int:
            job = queue.current_job()
            if job.key == killed_at:
                os._exit(9)  # This stands for kill -9, or the end of an allocation.
            if text is None:
                return sum(count.result() for count in job.dependencies())
            return len(text.split())

        jobs = queue.work(work, idle=0)
        print(f"this run did {jobs} jobs, and the total is {total.result()} words")


def main(address: str) -> None:
    first = multiprocessing.get_context("spawn").Process(target=run, args=(address, "document 6"))
    first.start()
    first.join()
    run(address)


if __name__ == "__main__":
    main(sys.argv[1] if len(sys.argv) > 1 else "./state")
