"""Two jobs share a function's results through joblib, across a node failure.

Run `python examples/share_results.py` with the `joblib` extra installed. It starts a three-node cluster.
"""

import os
import subprocess
import sys

from joblib import Memory

from agi.core.dht.integrations.joblib import register
from agi.core.dht.local import LocalCluster


def job() -> None:
    register()  # Connects to the cluster in AGI_DHT_CONNECT.
    memory = Memory("primes", backend="dht", verbose=0)

    @memory.cache
    def primes(below: int) -> int:
        print(f"counting the primes below {below}")
        return sum(all(number % factor for factor in range(2, int(number**0.5) + 1)) for number in range(2, below))

    print("this job found", [primes(below) for below in (100, 10_000, 100_000)])


def main() -> None:
    with LocalCluster(3) as cluster:
        command = [sys.executable, __file__, "job"]
        environment = {**os.environ, "AGI_DHT_CONNECT": ",".join(cluster.addresses)}
        subprocess.run(command, env=environment, check=True)
        cluster.kill(0)
        print("(a node was killed)", flush=True)
        subprocess.run(command, env=environment, check=True)


if __name__ == "__main__":
    job() if sys.argv[1:] == ["job"] else main()
