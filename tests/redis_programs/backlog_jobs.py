"""The tasks of test_backlog.py. Each adds its number to the set `done`."""

from __future__ import annotations

import contextlib
import os

import redis

URL = os.environ["REDIS_URL"]
PROGRAM = os.environ["PROGRAM"]
CLIENT = redis.Redis.from_url(URL)
TRIES = 10


def record(number: int, padding: str = "") -> None:
    for _ in range(TRIES):
        with contextlib.suppress(redis.RedisError):  # The outcome is unknown if a node dies just then.
            CLIENT.sadd("done", number)
            return
    raise RuntimeError(f"task {number} could not be recorded")


async def arq_record(context: dict[str, object], number: int) -> None:
    record(number)


if PROGRAM == "dramatiq":
    import dramatiq
    from dramatiq.brokers.redis import RedisBroker

    dramatiq.set_broker(RedisBroker(url=URL))
    actor = dramatiq.actor(record)

if PROGRAM == "celery":
    from celery import Celery, bootsteps

    class EndCountdowns(bootsteps.StartStopStep):
        """Makes all tasks due once the key `due` exists, so that the test need not guess how long the countdowns
        must be."""

        requires = ("celery.worker.components:Timer",)

        def start(self, worker):  # type: ignore[no-untyped-def]
            def check() -> None:
                if CLIENT.exists("due"):
                    repeating.cancel()
                    for scheduled in worker.timer.queue:
                        if "apply_eta_task" in repr(scheduled.entry.fun):
                            scheduled.entry.cancel()
                            worker.timer.call_after(0, scheduled.entry.fun, scheduled.entry.args)

            repeating = worker.timer.call_repeatedly(1, check)

    app = Celery("backlog_jobs", broker=URL)
    app.conf.task_acks_late = True
    app.conf.broker_transport_options = {"visibility_timeout": 86_400}
    app.steps["worker"].add(EndCountdowns)
    app.task(name="record")(record)

if PROGRAM == "arq":
    from arq.connections import RedisSettings

    class ArqSettings:
        functions = (arq_record,)
        redis_settings = RedisSettings.from_dsn(URL)
        job_timeout = 30
        poll_delay = 0.1
