"""Record a history of client operations, and check that it is linearizable.

Run `python examples/history.py`. It starts a three-node cluster, and two clients increment a counter concurrently.
"""

import asyncio
import tempfile
import time
from pathlib import Path

from agi.core.dht import DHTClient, DHTError, Unavailable
from agi.core.dht.local import LocalCluster
from agi.core.dht.testing import Function, OperationHistory, Verdict, check_linearizability


async def count(history: OperationHistory, process: str, addresses: list[str]) -> None:
    async with DHTClient.open(",".join(addresses)) as client:
        for _ in range(10):
            operation = history.invoke(process, Function.INCR, "hits", 2)
            try:
                operation.ok(await client.incr("hits", 2))
            except Unavailable:
                operation.fail()  # definitely did not take effect
            except DHTError:
                operation.info()  # may have taken effect


async def record(file: Path) -> None:
    history = OperationHistory(time.monotonic_ns)
    async with LocalCluster(3, file.parent, storage="memory") as cluster:
        await asyncio.gather(*(count(history, process, cluster.addresses) for process in ("c1", "c2")))
    history.write(file)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "run.jsonl")
        asyncio.run(record(path))
        result = check_linearizability(OperationHistory.read(path).operations)
    print(result.describe())
    assert result.verdict is Verdict.LINEARIZABLE
