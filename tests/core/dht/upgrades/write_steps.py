"""Writes `VERSION/steps.tar.xz`: a local store with a run that asks, one that awaits children, and one that has failed.

    env PYTHONPATH=PACKAGE python tests/core/dht/upgrades/write_steps.py DIRECTORY/state
    tar -C DIRECTORY --exclude=LOG --exclude='dht.*' -c state | xz -9e > tests/core/dht/upgrades/VERSION/steps.tar.xz

Set the clock back, as for `write_features.py`. No record has a TTL, and the question lasts for 90 years.
"""

from __future__ import annotations

import sys
import threading
import time

from agi.core.dht import Json, SyncDHTClient
from agi.core.dht.client.runs import run_calls

TURNS = 40
"""Enough steps for an index chunk."""
KEYS = ["asks", "fails", "waits"]


def agent(client, body, step):
    job = client.queue("runs", codec=Json()).current_job()
    turns = [job.step(f"turn {number}", step, f"{number}".ljust(600)) for number in range(TURNS)]
    if body == "asks":
        last = job.ask("publish?", {"turns": len(turns)})
    elif body == "waits":
        last = job.gather("research", ["a", "b"], queue=client.queue("tools", codec=Json()))
    else:
        last = job.step("last", step, "last")
    return [sum(map(int, turns)), last]


def fill(client):
    runs = client.queue("runs", codec=Json(), tries=1)

    def step(value):
        if value == "last":
            raise ConnectionError
        return value

    handles = runs.submit_many(KEYS, keys=KEYS)
    worker = threading.Thread(target=runs.work, args=[lambda body: agent(client, body, step)])
    worker.start()
    while not all(each.blocked or each.state == "failed" for each in (handle.status() for handle in handles)):
        threading.Event().wait(0.05)
    runs.stop()
    worker.join()


def finish(client):
    """Checks that the runs end with the right results, and repeat no step."""
    runs = client.queue("runs", codec=Json())
    asks, fails, waits = (runs.handle(key=key) for key in KEYS)
    steps = []
    [question] = runs.questions()
    assert asks.answer(question.id, question.payload["turns"])
    fails.retry()
    client.queue("tools", codec=Json()).work(str.upper, idle=0)
    runs.work(lambda body: agent(client, body, lambda value: steps.append(value) or value), idle=0)
    total = sum(range(TURNS))
    assert [each.result(0) for each in (asks, fails, waits)] == [[total, TURNS], [total, "last"], [total, ["A", "B"]]]
    assert steps == ["last"]


if __name__ == "__main__":
    time.sleep = threading.Event().wait  # noqa: TID251  # libfaketime breaks time.sleep, which subprocess calls
    run_calls.DELAY_S_MAX *= 90
    with SyncDHTClient.open(*sys.argv[1:], timeout=60) as opened:
        fill(opened)
