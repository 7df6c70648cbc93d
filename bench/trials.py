"""Compares the time per Optuna trial with the journal in a cluster and in a local file, alternating between the two.

It needs the `optuna` extra: python -m bench trials [--rounds 10] [--trials 20]
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
import time
from pathlib import Path

import optuna
from bench.machine import provenance
from optuna.storages import JournalStorage
from optuna.storages.journal import JournalFileBackend

from agi.core.dht.integrations.optuna import DHTJournalBackend
from agi.core.dht.local import LocalCluster


def objective(trial: optuna.Trial) -> float:
    x = trial.suggest_float("x", -10, 10)
    y = trial.suggest_int("y", 0, 10)
    trial.set_user_attr("note", "measured")
    return x**2 + y


def measure(address: str, directory: Path, rounds: int, trials: int) -> None:
    optuna.logging.set_verbosity(optuna.logging.WARNING)
    file = JournalFileBackend(str(directory / "journal.log"))
    with DHTJournalBackend.connect(address) as ours:
        studies = {
            name: optuna.create_study(storage=JournalStorage(backend), study_name=name)
            for name, backend in {"file": file, "cluster": ours}.items()
        }
        taken: dict[str, list[float]] = {name: [] for name in studies}
        for _ in range(rounds):
            for name, study in studies.items():
                for _ in range(trials):
                    began = time.perf_counter()
                    study.optimize(objective, n_trials=1)
                    taken[name].append(1000 * (time.perf_counter() - began))
    for name, times in taken.items():
        low, median, high = statistics.quantiles(times, n=4)
        print(
            f"{name:8}{median:6.1f} ms a trial (quartiles {low:.1f} to {high:.1f}), mean {statistics.fmean(times):.1f}"
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--trials", type=int, default=20)
    arguments = parser.parse_args()
    print(provenance(), flush=True)
    with LocalCluster(3) as cluster, tempfile.TemporaryDirectory() as directory:
        measure(cluster.addresses[0], Path(directory), arguments.rounds, arguments.trials)


if __name__ == "__main__":
    main()
