"""Forces on the paths that otherwise start only under stress, in every Python process of a test.

With this directory on PYTHONPATH, TEST_FORCE lists any of these, separated by commas:

    cold      every RocksDB read is prefetched, and a prefetch that never ends hangs instead of timing out
    asyncio   nodes and blocking clients use asyncio's own event loop instead of uvloop
    windows   each window of a client starts with one place, so that concurrent calls wait for their turn

Each module is changed when the program imports it, so that gevent's patches and the order of imports stay as they are.
"""

import importlib.machinery
import os
import sys

NEVER_S = 3600.0


def stay_cold(module):
    module.ColdReads.is_cold = True
    module.ColdReads._sample = lambda *_: None
    module.INLINE_WAITS_MAX = 0
    module.JOIN_TIMEOUT_S = NEVER_S


def miss_every_key(module):
    module.RecordCache.missing = lambda _, keys, *, values: list(keys)


def wait_for_every_prefetch(module):
    module.WAIT_S_MAX = NEVER_S
    module.Prefetcher.fetch.__kwdefaults__["within_s"] = NEVER_S


def hold_until_prefetched(module):
    module.HELD_S_MAX = NEVER_S
    module.HUNG_TICKS = NEVER_S / module.TICK_S


def use_asyncio(module):
    new_uvloop = module.new_event_loop

    def new_event_loop():
        if "gevent.monkey" in sys.modules:  # A blocking client's loop must not use the sockets that gevent has patched.
            return new_uvloop()
        return importlib.import_module("asyncio").new_event_loop()

    module.new_event_loop = new_event_loop
    module.run = lambda work: importlib.import_module("asyncio").run(work)


def shrink_windows(module):
    module.WINDOWS = dict.fromkeys(module.WINDOWS, 1)


def never_bypass_windows(module):
    module.QUIET_CALLS = 0


CHANGES = {
    "cold": {
        "agi.core.dht.storage.rocksdb.cold_reads": stay_cold,
        "agi.core.dht.storage.rocksdb.record_cache": miss_every_key,
        "agi.core.dht.storage.prefetch": wait_for_every_prefetch,
        "agi.core.dht.node.held_requests": hold_until_prefetched,
    },
    "asyncio": {"agi.core.dht.system.posix": use_asyncio},
    "windows": {
        "agi.core.dht.client.core.turns": shrink_windows,
        "agi.core.dht.client.core.base": never_bypass_windows,
    },
}


class ChangeAfterImport:
    def __init__(self, changes):
        self._changes = changes

    def find_spec(self, name, path, target=None):
        change = self._changes.get(name)
        spec = change and importlib.machinery.PathFinder.find_spec(name, path)
        if not spec:
            return None
        execute = spec.loader.exec_module

        def execute_and_change(module):
            execute(module)
            change(module)

        spec.loader.exec_module = execute_and_change
        return spec


for forced in filter(None, os.environ.get("TEST_FORCE", "").split(",")):
    sys.meta_path.insert(0, ChangeAfterImport(CHANGES[forced]))
