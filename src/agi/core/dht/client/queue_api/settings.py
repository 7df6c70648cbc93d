"""The methods of `Queue` that change what all of its workers share: limits, the pause and schedules."""

from __future__ import annotations

import logging
from datetime import timedelta

from agi.core.dht.client.jobs.periodic import new_schedule
from agi.core.dht.client.queue_api.base import QueueBase
from agi.core.dht.client.queue_api.submitting import RESULT_TTL_S
from agi.core.dht.client.type_variables import Body, Returned
from agi.core.dht.queues.arguments import limits_of
from agi.core.dht.queues.schedules import Schedule
from agi.core.dht.queues.settings import QueueLimits

_log = logging.getLogger("agi.core.dht.client")


class SettingsCalls(QueueBase[Body, Returned]):
    async def set_limits(
        self, *, running: int | None = None, per_second: float | None = None, running_per_group: int | None = None
    ) -> None:
        """Replaces the limits that all workers of the queue share. They stay until they are set again.

        Without arguments, it lifts them. A dead worker's jobs stop counting when its lease expires, and a thread
        that runs on past its `time_limit` stops counting after `grace` seconds.

        Args:
            running: how many jobs may run at a time, including those that started before this call.
            per_second: how many jobs may start per second. The starts are evenly spaced, so an idle queue saves up no
                burst. Lifting the limits resets the spacing.
            running_per_group: how many jobs of one group may run at a time in each priority. It does not apply to jobs
                without a group.
        """
        await self._settings.set_limits(limits_of(running, per_second, running_per_group))

    async def limits(self) -> QueueLimits:
        """Returns the queue's limits."""
        return (await self._lanes.read()).settings.limits

    async def pause(self) -> None:
        """Makes all workers stop taking jobs until `resume` is called. Running jobs go on, and producers can add more.
        The ticks that a schedule misses meanwhile make a single job."""
        exists = (await self._lanes.read()).exists
        await self._lanes.set_paused(True)
        if not exists:
            _log.warning("the queue %r does not exist, and will start paused if it is created", self.name)

    async def resume(self) -> None:
        """Lets the workers of a paused queue take jobs again."""
        await self._lanes.set_paused(False)

    async def is_paused(self) -> bool:
        """Returns whether the queue is paused."""
        return await self._lanes.is_paused()

    async def schedule(
        self,
        name: str,
        body: Body | bytes = b"",
        *,
        every: float | timedelta | None = None,
        cron: str | None = None,
        timezone: str | None = None,
        priority: str = "normal",
        overlap: bool = True,
        result_ttl: float | timedelta = RESULT_TTL_S,
    ) -> None:
        """Creates or replaces a periodic job. The queue's workers submit one job for each tick, however many of them
        run. Ticks that pass while none is running make a single job, as soon as one starts.

        The next tick stays as it is unless the times change, so every process may make this call when it starts.

        A job's `key` is the schedule's name, `@` and the time of the tick in milliseconds. Daylight saving time works
        as in Debian's cron: a job for a fixed time runs once if that time occurs twice, and right after the change if
        it is skipped. An expression with `*` as its hour or minute follows the clock.

        Args:
            every: the interval in seconds. The first tick is one interval from now.
            cron: instead of `every`, a cron expression such as "30 2 * * mon-fri". With six fields, the first is the
                second.
            timezone: the time zone of `cron`, such as "Europe/Paris". The default is UTC.
            overlap: if False, a tick is skipped while the job of the previous one is waiting or running.
        """
        body = self._codecs.encode_scheduled_body(body)
        await self._settings.schedule(new_schedule(name, body, every, cron, timezone, priority, overlap, result_ttl))

    async def unschedule(self, name: str) -> bool:
        """Deletes a periodic job, and returns whether it existed. The jobs that it has made are not affected."""
        return await self._settings.unschedule(name)

    async def schedules(self) -> list[Schedule]:
        """Returns the queue's periodic jobs, each with its next tick and the id of its latest job."""
        return await self._settings.schedules()
