"""A Parsl memoizer that shares app results across runs and allocations.

Parsl identifies a task by its arguments and its function's name and module. This memoizer also hashes the code, because
many applications define a `process` in `__main__`.
"""

from __future__ import annotations

import hashlib
import pickle
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from types import FunctionType
from typing import Any

from agi.core.dht.integrations.cache_base import CachesValues, harmless
from agi.core.dht.integrations.fingerprint import fingerprint
from agi.core.dht.integrations.frameworks import needs

with needs("parsl"):
    from parsl.dataflow.memoization import Memoizer, make_hash
    from parsl.dataflow.taskrecord import TaskRecord

__all__ = ["DHTMemoizer"]

SUBMITTED_FUNCTIONS_KEY = "dht_submitted"
"""The key in a task's record under which its functions are stored, with their fingerprint at submission."""
CACHE_HIT_KEY = "dht_hit"
"""The key in a task's record for the future of a cached result. Parsl asks to store such a result again, which would
renew its TTL."""


class DHTMemoizer(CachesValues, Memoizer):
    """Caches the results of apps with `cache=True`.

        Config(executors=[...], memoizer=DHTMemoizer.connect("localhost:7000"))

    An app runs again if its code has changed, or if its cached result cannot be fetched or decoded. Exceptions are not
    cached.

    Mutable state that an app uses is hashed as it is when the task is submitted. This takes time on every call, and an
    app that changes a global runs again, unless it only appends to a list or adds to a set. If a constant or function
    changes before the task ends, its result is not stored.

    Args:
        client: a connected client, or None to use AGI_DHT_CONNECT (docs/integrations.md).
        prefix: the prefix of all keys.
        ttl_seconds: results expire after this time. None means no expiry.
    """

    default_prefix = "parsl:"

    def start(self, *, run_dir: str, config_run_dir: str = "") -> None:  # Older Parsl omits `config_run_dir`.
        """Reopens the client, because Parsl closes the memoizer after each run."""
        self._shared_client.open()

    def check_memo(self, task: TaskRecord) -> Future[Any] | None:
        task["hashsum"] = None
        task[CACHE_HIT_KEY] = None
        if not task["memoize"]:
            return None
        with harmless(f"the app {task['func_name']} runs, since its result cannot be read"):
            functions = [*map(_unwrapped, _functions(task))]
            positional = functions[0] if isinstance(task["func"], FunctionType) and not task["kwargs"] else None
            codes = [fingerprint(each, by_position=each is positional) for each in functions]
            name = hashlib.sha256("".join([make_hash(task), *codes]).encode()).hexdigest()
            task[SUBMITTED_FUNCTIONS_KEY] = functions, fingerprint(*functions, with_state=False)
            task["hashsum"] = name
            if value := self._wait(self._keys.get_many([name])).get(name):
                found: Future[Any] = Future()
                found.set_result(pickle.loads(value))
                task[CACHE_HIT_KEY] = found
                return found
        return None

    def update_memo_result(self, task: TaskRecord, r: Any) -> None:
        if not task.get("hashsum") or (task.get(CACHE_HIT_KEY) and task[CACHE_HIT_KEY].result() is r):
            return
        with harmless(f"a result of the app {task['func_name']} was not stored"):
            functions, before = task.pop(SUBMITTED_FUNCTIONS_KEY, ((), None))
            if functions and fingerprint(*functions, with_state=False) != before:
                raise ValueError("its code or a constant changed after it was submitted")
            self._wait(self._keys.put_many({task["hashsum"]: pickle.dumps(r)}, self.ttl_seconds))

    def update_memo_exception(self, task: TaskRecord, e: BaseException) -> None:
        """Does not cache the exception, so the next run tries again."""


def _unwrapped(function: Callable[..., Any]) -> Callable[..., Any]:
    while hasattr(function, "__wrapped__") and function.__globals__["__name__"].startswith("parsl."):
        function = function.__wrapped__  # Parsl wraps apps, for example to enforce a walltime.
    return function


def _functions(task: TaskRecord) -> Iterator[Callable[..., Any]]:
    """Yields a task's function, and any functions that are passed to it as arguments. Like Parsl's hash, it goes
    through dicts in the order of their keys, so that each function stays paired with its key."""
    left: list[Any] = [task["func"], task["args"]]
    left += [value for name, value in sorted(task["kwargs"].items()) if name not in task["ignore_for_cache"]]
    while left:
        value = left.pop(0)
        if isinstance(value, FunctionType):
            yield value
        elif type(value) in (list, tuple):
            left += value
        elif type(value) is dict:
            left += [value[key] for key in sorted(value)]
