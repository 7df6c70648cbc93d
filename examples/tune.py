"""Tune parameters with Optuna from several processes in parallel, through a node failure.

Run `python examples/tune.py` with the `optuna` extra installed. It starts a three-node cluster.
"""

from concurrent.futures import ProcessPoolExecutor, wait
from multiprocessing import get_context

import optuna

from agi.core.dht.integrations.optuna import DHTJournalBackend
from agi.core.dht.local import LocalCluster

WORKERS, TRIALS_EACH = 3, 20


def study_in(addresses: list[str]) -> optuna.Study:
    storage = optuna.storages.JournalStorage(DHTJournalBackend.connect(addresses))
    return optuna.create_study(study_name="parabola", storage=storage, load_if_exists=True)


def work(addresses: list[str]) -> None:
    """One worker. In a batch job, each task would run this."""
    optuna.logging.set_verbosity(optuna.logging.WARNING)
    study_in(addresses).optimize(lambda trial: (trial.suggest_float("x", -10, 10) - 2) ** 2, n_trials=TRIALS_EACH)


def main() -> None:
    optuna.logging.set_verbosity(optuna.logging.WARNING)
    with LocalCluster(3) as cluster, ProcessPoolExecutor(WORKERS, get_context("spawn")) as pool:
        study = study_in(cluster.addresses)
        workers = [pool.submit(work, cluster.addresses) for _ in range(WORKERS)]
        while len(study.trials) < TRIALS_EACH:
            wait(workers, timeout=0.1)
        cluster.kill(0)
        print(f"(a node was killed after {len(study.trials)} trials)")
        for worker in workers:
            worker.result()
        done = study.get_trials(states=[optuna.trial.TrialState.COMPLETE])
        print(f"the best x is {study.best_params['x']:.2f}")
        print(f"{len(done)} of {WORKERS * TRIALS_EACH} trials are complete")


if __name__ == "__main__":
    main()
