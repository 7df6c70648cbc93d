"""Job queues (`DHTClient.queue`) with at-least-once delivery, for any number of producers and workers on any hosts.

Its methods are in the files beside this one, by job. queues/operations.py implements the operations, and
protocol/registers/queue_transitions.py changes the head record. Each `Queue` object that takes jobs has one worker
(client/queues/worker.py), which starts with the first job and stops when it is idle.
"""

from __future__ import annotations

from agi.core.dht.client.queue_api.adding import AddingCalls
from agi.core.dht.client.queue_api.operating import OperatingCalls
from agi.core.dht.client.queue_api.settings import SettingsCalls
from agi.core.dht.client.queue_api.submitting import SubmittingCalls
from agi.core.dht.client.queue_api.working import WorkingCalls
from agi.core.dht.client.type_variables import Body, Returned


class Queue(
    AddingCalls[Body, Returned],
    SubmittingCalls[Body, Returned],
    SettingsCalls[Body, Returned],
    OperatingCalls[Body, Returned],
    WorkingCalls[Body, Returned],
):
    """A job queue with at-least-once delivery, returned by `DHTClient.queue`. Any number of clients can share it.

    Its type arguments are those of its bodies and results, as in `Queue[Request, Reply]`.

    Attributes:
        name: the queue's name.
    """

    _instead = "a queue cannot be copied or sent to another process: call queue() on a client in that process"
