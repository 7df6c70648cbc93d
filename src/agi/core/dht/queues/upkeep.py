"""The former module of these classes. Pickles written by 0.7.1 and earlier refer to it."""

from agi.core.dht.queues.admin import DeadJob, QueueStatus, RunningJob

__all__ = ["DeadJob", "QueueStatus", "RunningJob"]
