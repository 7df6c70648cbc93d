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
from weakref import WeakKeyDictionary

from agi.core.dht.integrations.cache_base import CachesValues, harmless
from agi.core.dht.integrations.fingerprint import fingerprint
from agi.core.dht.integrations.frameworks import needs

with needs("parsl"):
    from parsl.dataflow.memoization import Memoizer, make_hash
    from parsl.dataflow.taskrecord import TaskRecord


class DHTMemoizer(CachesValues, Memoizer):
    """Caches the results of apps with `cache=True`.

        Config(executors=[...], memoizer=DHTMemoizer.connect("localhost:7000"))

    An app runs again if its code has changed, or if its cached result cannot be fetched or decoded. Exceptions are not
    cached.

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
        if not task["memoize"]:
            return None
        with harmless(f"the app {task['func_name']} runs, since its result cannot be read"):
            older = make_hash(task)
            codes = map(_code, _functions(task))
            name = hashlib.sha256("".join([older, *codes]).encode()).hexdigest()
            task["hashsum"] = name
            # Skip legacy keys under the default prefix, where versions before 0.7.0 mixed the results of different
            # applications.
            names = [name] if self.prefix == self.default_prefix else [name, older]
            held = self._wait(self._keys.get_many(names))
            for value in filter(None, map(held.get, names)):
                found: Future[Any] = Future()
                found.set_result(pickle.loads(value))
                return found
        return None

    def update_memo_result(self, task: TaskRecord, r: Any) -> None:
        if not task.get("hashsum"):
            return
        with harmless(f"a result of the app {task['func_name']} was not stored"):
            self._wait(self._keys.put_many({task["hashsum"]: pickle.dumps(r)}, self.ttl_seconds))

    def update_memo_exception(self, task: TaskRecord, e: BaseException) -> None:
        """Does not cache the exception, so the next run tries again."""


_codes: WeakKeyDictionary[Callable[..., Any], str] = WeakKeyDictionary()
"""The hash of each app function's code, computed on first use. It is cached because a global that the function
references may change during the run."""


def _code(function: Callable[..., Any]) -> str:
    while hasattr(function, "__wrapped__") and function.__globals__["__name__"].startswith("parsl."):
        function = function.__wrapped__  # Parsl rewraps apps with a walltime on every call.
    if function not in _codes:
        _codes[function] = fingerprint(function)
    return _codes[function]


def _functions(task: TaskRecord) -> Iterator[Callable[..., Any]]:
    """Yields a task's function, and any functions that are passed to it as arguments."""
    left: list[Any] = [task["func"], task["args"]]
    left += [value for name, value in task["kwargs"].items() if name not in task["ignore_for_cache"]]
    while left:
        value = left.pop(0)
        if isinstance(value, FunctionType):
            yield value
        elif type(value) in (list, tuple):
            left += value
        elif type(value) is dict:
            left += value.values()
