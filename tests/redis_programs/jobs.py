"""Tasks for each task queue library, run by worker processes. Each task adds its number to the set `done`."""

from __future__ import annotations

import os
import time

import redis

URL = os.environ["REDIS_URL"]


def note(number: int) -> None:
    """The work of a task."""
    time.sleep(0.05)  # noqa: TID251  # Simulates work.
    redis.Redis.from_url(URL).sadd("done", number)


def note_in_celery(number: int) -> None:
    """Celery loses a task if its worker dies between popping it and recording it as unacknowledged. The test kills the
    worker once three tasks are done, so the third shows as done only when the fourth is running."""
    client = redis.Redis.from_url(URL)
    if number == 2:
        client.sadd("withheld", number)
        return
    if number == 3 and client.smove("withheld", "done", 2):
        time.sleep(30)  # noqa: TID251  # Until it is killed.
    note(number)


def total(numbers: list[int]) -> int:
    return sum(numbers)


def double(number: int) -> int:
    return 2 * number


def celery_app():  # type: ignore[no-untyped-def]
    from celery import Celery

    app = Celery("jobs", broker=URL, backend=URL)
    app.conf.update(
        task_acks_late=True,
        worker_prefetch_multiplier=1,
        broker_transport_options={"visibility_timeout": 2, "unacked_restore_interval": 1, "unacked_mutex_expire": 5},
        broker_connection_retry_on_startup=True,
    )
    app.task(name="note")(note_in_celery)
    app.task(name="total")(total)
    app.task(name="double")(double)
    return app


def huey_queue():  # type: ignore[no-untyped-def]
    from huey import RedisHuey

    queue = RedisHuey("jobs", url=URL)
    return queue, queue.task()(note)


def dramatiq_note():  # type: ignore[no-untyped-def]
    import dramatiq
    from dramatiq.brokers.redis import RedisBroker

    dramatiq.set_broker(RedisBroker(url=URL, heartbeat_timeout=2000, maintenance_chance=1_000_000))
    return dramatiq.actor(note)


async def arq_note(context: dict[str, object], number: int) -> None:
    note(number)


class ArqSettings:
    from arq.connections import RedisSettings

    functions = (arq_note,)
    redis_settings = RedisSettings.from_dsn(URL)
    job_timeout = 1
    max_jobs = 2
    poll_delay = 0.1


if "celery" in os.environ.get("PROGRAM", ""):
    app = celery_app()
if "huey" in os.environ.get("PROGRAM", ""):
    huey, task = huey_queue()
if "dramatiq" in os.environ.get("PROGRAM", ""):
    actor = dramatiq_note()
