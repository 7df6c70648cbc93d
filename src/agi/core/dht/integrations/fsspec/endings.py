"""Decides whether a file is stored or dropped when it is closed or abandoned. It performs no I/O."""

from __future__ import annotations

from enum import Enum, auto
from typing import NamedTuple


class Opener(Enum):
    """What has opened a file, and is therefore expected to close it.

    Attributes:
        FSSPEC_BLOCK: `with fsspec.open(...)`, which never enters the file itself.
        PANDAS_CALL: a call such as `to_csv`, which closes every file that it has finished.
        PANDAS_WRITER: the application's own `ExcelWriter`, whose workbook can be finished without closing the file.
    """

    APPLICATION = auto()
    FSSPEC_BLOCK = auto()
    PANDAS_CALL = auto()
    PANDAS_WRITER = auto()


class Event(Enum):
    """What has happened to a file.

    Attributes:
        EXIT: its own `with` block has ended.
        CLOSE_BY_FSSPEC: the object that `fsspec.open` has returned is closing it.
        CLOSE_BY_GC: a text wrapper that is being garbage-collected is closing it.
        ABANDON: the file itself is being garbage-collected, or the interpreter is exiting.
    """

    EXIT = auto()
    CLOSE = auto()
    CLOSE_BY_FSSPEC = auto()
    CLOSE_BY_GC = auto()
    ABANDON = auto()


class Ending(NamedTuple):
    """All that the decision depends on. An exception that was being handled when the file was opened does not count.

    Attributes:
        is_entered: the file has a `with` block of its own.
        is_unwinding: a `with` block is ending with an exception, so a wrapper may be closing the file.
        block_error: the name of the exception that has ended the block of the file or of its owner, if any.
        pandas_error: the name of the exception that pandas is handling, if any.
        is_complete: a workbook has been written to its end.
    """

    event: Event
    opener: Opener
    autocommit: bool
    is_entered: bool
    is_unwinding: bool
    block_error: str
    pandas_error: str
    is_complete: bool


class Action(Enum):
    """What to do with a file that is not dropped.

    Attributes:
        STORE: store it, or without autocommit, keep it for `commit`.
        SALVAGE: store it although no caller can receive an error. It never replaces a later write, and if it is
            empty, it replaces nothing.
        WAIT: only the end of the enclosing block will show whether that has failed.
    """

    STORE = auto()
    SALVAGE = auto()
    WAIT = auto()


class Drop(NamedTuple):
    reason: str


def decide(ending: Ending) -> Action | Drop:
    event = ending.event
    is_collected = ending.event is Event.CLOSE_BY_GC
    if event is Event.ABANDON:
        return _decide_abandoned(ending)
    is_in_doubt = is_collected or ending.is_unwinding
    if is_in_doubt and ending.is_entered and event is not Event.EXIT:
        return Action.WAIT
    if ending.block_error and not is_collected:  # The collector runs inside unrelated blocks.
        return Drop(f"its `with` block raised {ending.block_error}")
    if is_in_doubt and ending.opener is Opener.FSSPEC_BLOCK and event in (Event.CLOSE, Event.CLOSE_BY_GC):
        return Action.WAIT
    if is_collected:
        return _decide_abandoned(ending) if ending.autocommit else Action.STORE
    if ending.pandas_error and ending.opener in (Opener.PANDAS_CALL, Opener.PANDAS_WRITER) and event is not Event.EXIT:
        return Drop(f"pandas raised {ending.pandas_error}")
    return Action.STORE


def _decide_abandoned(ending: Ending) -> Action | Drop:
    if not ending.autocommit:
        return Drop("it was never committed")
    if ending.opener is Opener.PANDAS_CALL or (ending.opener is Opener.PANDAS_WRITER and not ending.is_complete):
        return Drop("pandas did not finish it")
    return Action.SALVAGE
