"""The former module of this class. Pickles written by 0.18.0 and earlier refer to it."""

from agi.core.dht.jobs.awaited import AwaitedJob

__all__ = ["AwaitedJob"]
