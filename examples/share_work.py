"""Distribute work among the tasks of a batch job with a job queue. No work is lost if a task crashes.

`sbatch examples/slurm.sh` runs it on three hosts. On one machine: `agi-dht launch -- python examples/share_work.py`.
"""

import os
import socket

from agi.core.dht import SyncDHTClient

PIECES = 30


def main() -> None:
    me = f"{socket.gethostname()}/{os.getpid()}"
    with SyncDHTClient() as client:
        client.connect()  # `agi-dht launch` has set AGI_DHT_CONNECT.
        queue = client.queue("pieces")
        pieces = [str(piece) for piece in range(PIECES)]
        queue.submit_many(map(str.encode, pieces), keys=pieces)  # Every task and every rerun adds only what is missing.

        def compute(job: bytes) -> None:
            piece = int(job)
            client.put(f"result:{piece}", str(piece**2).encode())

        done = queue.work(compute, idle=2)  # This also waits for other tasks' jobs, which come back if a task dies.
        failed = queue.status().dead
    print(f"{me} did {done} of {PIECES} pieces")
    if failed:
        raise SystemExit(f"{failed} pieces failed: see `agi-dht queue pieces --dead`")


if __name__ == "__main__":
    main()
