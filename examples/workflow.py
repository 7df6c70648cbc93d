"""A Parsl workflow runs twice, with a node failure in between. The second run reuses all results.

Run `python examples/workflow.py` with the `parsl` extra installed. It starts a three-node cluster.
"""

import tempfile

import parsl
from parsl import Config, python_app
from parsl.executors.threads import ThreadPoolExecutor

from agi.core.dht.integrations.parsl import DHTMemoizer
from agi.core.dht.local import LocalCluster


@python_app(cache=True)
def simulate(seed: int) -> float:
    print(f"simulating with seed {seed}")
    return (seed * 7919 % 100) / 100


def run(addresses: list[str], folder: str) -> None:
    """One run of the workflow, as if in its own allocation."""
    executors = [ThreadPoolExecutor(max_threads=2)]
    with parsl.load(Config(executors=executors, memoizer=DHTMemoizer.connect(addresses), run_dir=folder)):
        print("results:", [each.result() for each in [simulate(seed) for seed in range(4)]])


def main() -> None:
    with LocalCluster(3) as cluster, tempfile.TemporaryDirectory() as folder:
        run(cluster.addresses, folder)
        cluster.kill(0)
        print("(a node was killed)")
        run(cluster.addresses, folder)


if __name__ == "__main__":
    main()
