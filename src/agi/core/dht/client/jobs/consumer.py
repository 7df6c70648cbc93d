"""A queue's consumer and its deliveries, as submitted jobs and runs see them."""

from __future__ import annotations

from typing import TypeAlias, cast

from agi.core.dht.client.jobs.attempts import Attempt
from agi.core.dht.client.jobs.manager import JobManager
from agi.core.dht.client.jobs.results import JobCodecs
from agi.core.dht.client.queues.consumer import Consumer
from agi.core.dht.client.queues.deliveries import Delivery
from agi.core.dht.client.queues.upkeep import Tick
from agi.core.dht.jobs.lanes import Lanes
from agi.core.dht.queues.operations import QueueSteps

JobDelivery: TypeAlias = Delivery[Attempt]


class JobConsumer(Consumer):
    manager: JobManager

    def __init__(self, manager: JobManager, steps: QueueSteps, lease_s: float, tick: Tick, codecs: JobCodecs) -> None:
        super().__init__(manager, steps, lease_s, tick)
        self.codecs = codecs
        self.lanes = cast(Lanes, self.view.lanes)
