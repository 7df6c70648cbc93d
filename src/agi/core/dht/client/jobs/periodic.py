"""Changes a queue's settings, and turns the ticks of its schedules into jobs.

Any worker may handle a tick. The transaction that submits the job also advances the schedule, so only one does (J5).
"""

from __future__ import annotations

from itertools import accumulate

from msgspec.structs import replace

from agi.core.dht.client.api.features import require
from agi.core.dht.client.api.transactions import Transaction
from agi.core.dht.client.arguments import queue_timeout_s
from agi.core.dht.client.jobs.submissions import BATCH_BYTES, BATCH_JOBS, JobOptions, Submitter, checked_job_body
from agi.core.dht.errors import DHTError, InvalidKey, InvalidRequest
from agi.core.dht.jobs.records import job_id_for_key, record_of
from agi.core.dht.jobs.submitted import JobRecords
from agi.core.dht.protocol.features import GROUPS
from agi.core.dht.queues.arguments import priority_of, result_ttl_of, seconds_of
from agi.core.dht.queues.schedules import Schedule, have_same_ticks, pack_schedule, schedule_of, tick_after
from agi.core.dht.queues.settings import QueueLimits, QueueSettings, needs_tickets, settings_of
from agi.core.dht.types import encode_key

SCHEDULES_MAX = 256
"""The most schedules of one queue. It is limited because each worker polls the record that lists them."""
SCHEDULE_NAME_BYTES_MAX = 64
PERIODIC_BODY_BYTES_MAX = 1024 * 1024
"""The largest body of a periodic job. Each tick writes the body twice, in one transaction."""
INTERVAL_S_MIN = 0.1
"""The shortest interval of a periodic job."""


def new_schedule(
    name: str,
    body: object,
    every: object,
    cron: object,
    timezone: object,
    priority: object,
    overlap: object,
    ttl: object,
) -> Schedule:
    """Validates the arguments of `Queue.schedule`. Raises InvalidRequest."""
    if (every is None) == (cron is None):
        raise InvalidRequest(
            f"a schedule needs exactly one of `every` and `cron`; got {'neither' if cron is None else 'both'}"
        )
    if not isinstance(cron, str | None) or not isinstance(timezone, str | None):
        raise InvalidRequest(f"cron and timezone must be a str; got {cron!r:.40} and {timezone!r:.40}")
    if cron is None and timezone is not None:
        raise InvalidRequest(f"timezone applies only to `cron`; got {timezone!r:.40} with `every`")
    if not isinstance(overlap, bool):
        raise InvalidRequest(f"overlap must be True or False; got {overlap!r:.40}")
    checked = checked_job_body(body)
    if len(checked) > PERIODIC_BODY_BYTES_MAX:
        raise InvalidRequest(f"a schedule's body must be at most {PERIODIC_BODY_BYTES_MAX} bytes; got {len(checked)}")
    every_s = None if every is None else seconds_of("every", every, least=INTERVAL_S_MIN)
    zone = "UTC" if timezone is None else timezone
    return Schedule(
        _checked_name(name), checked, every_s, cron, zone, priority_of(priority), overlap, result_ttl_of(ttl)
    )


def _checked_name(name: str) -> str:
    if not isinstance(name, str) or not name or len(encode_key(name)) > SCHEDULE_NAME_BYTES_MAX:
        raise InvalidKey(f"a schedule's name must be a str of 1 to {SCHEDULE_NAME_BYTES_MAX} bytes; got {name!r:.80}")
    return name


class StoredQueueSettings:
    """The limits and schedules of one queue."""

    def __init__(self, submitter: Submitter) -> None:
        self._submitter = submitter
        self._lanes = submitter.lanes
        self._keys = submitter.lanes.plain.keys

    async def set_limits(self, limits: QueueLimits) -> None:
        async def change(tx: Transaction) -> None:
            before = settings_of(await tx.get(self._keys.settings))
            self._store(tx, before, replace(before, limits=limits))

        self._keys.check_length()
        if limits.running_per_group is not None:
            await require(self._submitter.manager.core, GROUPS)
        await self._submitter.transact(change, queue_timeout_s())
        if not needs_tickets(limits):
            await self._lanes.plain.store.delete([self._keys.tickets])
        await self._lanes.publish()

    async def schedule(self, new: Schedule) -> None:
        """Creates or replaces a schedule. It keeps its next tick unless its times change, so that every process may
        declare it when it starts."""
        self._lanes.lane(new.priority).keys.check_length()
        tick_after(new, self._lanes.plain.store.wall_ms())

        async def change(tx: Transaction) -> None:
            old, settings = await self._read(tx, new.name)
            if new.name not in settings.ticks and len(settings.ticks) >= SCHEDULES_MAX:
                raise InvalidRequest(
                    f"a queue can have at most {SCHEDULES_MAX} schedules; {self._keys.name!r} has that many"
                )
            tick = old.next_tick if old is not None and have_same_ticks(old, new) else tick_after(new, self._now_ms())
            self._write(tx, new.name, old, replace(new, next_tick=tick, last_job=old.last_job if old else ""), settings)

        await self._submitter.transact(change, queue_timeout_s())
        await self._lanes.announce()

    async def unschedule(self, name: str) -> bool:
        """Deletes a schedule, and returns whether it existed."""
        existed = False

        async def change(tx: Transaction) -> None:
            nonlocal existed
            old, settings = await self._read(tx, _checked_name(name))
            existed |= old is not None  # A retry may find that the first attempt has deleted it.
            self._write(tx, name, old, None, settings)

        await self._submitter.transact(change, queue_timeout_s())
        return existed

    async def schedules(self) -> list[Schedule]:
        start = self._keys.schedule("")
        pages = self._lanes.plain.pages(start, start[:-1] + ";", SCHEDULES_MAX)  # ";" follows ":".
        return [schedule_of(value) async for page in pages for _, value in page]

    async def tick(self, names: list[str]) -> dict[str, DHTError | None]:
        """Submits the jobs of the first of these schedules that are due, as many as fit into one transaction. Returns
        the outcome for each that it has tried. Several missed ticks produce a single job."""
        names = names[:BATCH_JOBS]
        outcomes: dict[str, DHTError | None] = {}

        async def change(tx: Transaction) -> None:
            outcomes.update(dict.fromkeys(names))
            found = await tx.get_many([*map(self._keys.schedule, names), self._keys.settings])
            settings = settings_of(found[self._keys.settings])
            due = []
            ticks = dict(settings.ticks)
            for name in names:
                if (value := found[self._keys.schedule(name)]) is None:
                    ticks.pop(name, None)
                    continue
                try:
                    old = schedule_of(value)
                    ticks[name] = old.next_tick
                    now_ms = self._now_ms()
                    if old.next_tick <= now_ms:
                        ticks[name] = tick_after(old, now_ms)
                        due.append(old)
                except DHTError as error:  # This worker may lack its time zone, for example.
                    outcomes[name] = error
            for schedule in await self._submit_ticks(tx, due):
                ticked = replace(schedule, next_tick=ticks[schedule.name])
                tx.put(self._keys.schedule(schedule.name), pack_schedule(ticked))
            self._store(tx, settings, replace(settings, ticks=ticks))

        try:
            names = await self._first_that_fit(names)
            await self._submitter.transact(change, queue_timeout_s(), lock=self._keys.settings)  # All workers race.
        except DHTError as error:
            return dict.fromkeys(names, error)
        return outcomes

    async def _first_that_fit(self, names: list[str]) -> list[str]:
        if len(names) == 1:
            return names
        found = await self._lanes.plain.store.get([*map(self._keys.schedule, names)])
        sizes = accumulate(len(found[self._keys.schedule(name)] or b"") for name in names)
        return names[: max(1, sum(size <= BATCH_BYTES for size in sizes))]

    async def _submit_ticks(self, tx: Transaction, due: list[Schedule]) -> list[Schedule]:
        """Submits each schedule's job unless it must not overlap. Returns the schedules with their last jobs."""
        keys = [f"{each.name}@{each.next_tick}" for each in due]
        last_jobs = [each.last_job for each in due if each.last_job and not each.overlap]
        await tx.get_many(map(self._keys.record, [*last_jobs, *map(job_id_for_key, keys)]))  # One request for all.
        ticked = []
        for schedule, key in zip(due, keys, strict=True):
            job_id = schedule.last_job
            if schedule.overlap or not await self._is_unfinished(tx, job_id):
                options = JobOptions(schedule.priority, schedule.result_ttl, key=key)
                await self._submitter.write(tx, self._submitter.new_jobs([schedule.body], options), options)
                job_id = job_id_for_key(key)
            ticked.append(replace(schedule, last_job=job_id))
        return ticked

    def _now_ms(self) -> int:
        return self._submitter.manager.now_ms()

    async def _is_unfinished(self, tx: Transaction, job_id: str) -> bool:
        """Returns whether a job is waiting or running. The function of a cancelled job may still be running too."""
        if not job_id:
            return False
        value = await tx.get(self._keys.record(job_id))
        if value is None:
            return False
        record = record_of(value)
        records = JobRecords(self._lanes.plain.store, self._keys)
        return record.is_pending or (record.state == "cancelled" and await records.is_in_flight(record))

    async def _read(self, tx: Transaction, name: str) -> tuple[Schedule | None, QueueSettings]:
        key = self._keys.schedule(name)
        found = await tx.get_many([key, self._keys.settings])
        value = found[key]
        schedule = None if value is None else schedule_of(value)
        return schedule, settings_of(found[self._keys.settings])

    def _write(
        self, tx: Transaction, name: str, old: Schedule | None, new: Schedule | None, settings: QueueSettings
    ) -> None:
        ticks = {each: tick for each, tick in settings.ticks.items() if each != name}
        self._store(tx, settings, replace(settings, ticks=ticks if new is None else ticks | {name: new.next_tick}))
        if new != old:
            _set(tx, self._keys.schedule(name), None if new is None else pack_schedule(new))

    def _store(self, tx: Transaction, old: QueueSettings, new: QueueSettings) -> None:
        if new != old:
            _set(tx, self._keys.settings, new.encode())


def _set(tx: Transaction, key: str, value: bytes | None) -> None:
    if value is None:
        tx.delete(key)
    else:
        tx.put(key, value)
