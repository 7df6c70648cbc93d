"""The `moving` command, which copies LangGraph threads into a cluster. Implemented in `migrate`."""

from agi.core.dht.integrations.langgraph.migrate import copy_threads, main
from agi.core.dht.runtime.entry_point import run

__all__ = ["copy_threads", "main"]

if __name__ == "__main__":
    raise SystemExit(run(main, None, name="python -m agi.core.dht.integrations.langgraph.moving"))
