"""Runs redis-py's and Django's own test suites from their source archives (scripts/test_redis)."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

HERE = Path(__file__).parent
SOURCES = Path(os.environ["SOURCES"]).resolve()
UNCLEAN = "acl_setuser"
"""Tests with this in their names pass, but cannot clean up, because there are no users to delete."""
FILES = ["lock", "client", "encoding", "pipeline", "pubsub", "scripting", "command_parser", "commands"]


def source_of(name: str) -> Path:
    (found,) = (each for each in SOURCES.iterdir() if each.is_dir() and each.name.startswith(f"{name}-"))
    return found


def test_redis_py(port: int) -> None:
    files = [f"tests/test_{name}.py" for name in FILES] + ["tests/test_asyncio/test_lock.py"]
    options = ["-o", "addopts=", "-p", "no:cacheprovider", "-p", "may_fail", "--timeout", "120", "--tb", "native", "-q"]
    subprocess.run(
        [
            *(sys.executable, "-m", "pytest", *options, *files, "--redis-url", f"redis://127.0.0.1:{port}/0"),
            *("-m", "not onlycluster and not redismod", "-k", f"not {UNCLEAN}"),
        ],
        cwd=source_of("redis"),
        env={**os.environ, "PYTHONPATH": str(HERE)},
        check=True,
    )


def test_django_cache(port: int, tmp_path: Path) -> None:
    (tmp_path / "at_the_port.py").write_text(
        "from test_sqlite import *\n"
        "backend = 'django.core.cache.backends.redis.RedisCache'\n"
        f"CACHES = {{'default': {{'BACKEND': backend, 'LOCATION': 'redis://127.0.0.1:{port}'}}}}\n"
    )
    subprocess.run(
        [sys.executable, "runtests.py", "--settings", "at_the_port", "--parallel", "1", "cache.tests.RedisCacheTests"],
        cwd=source_of("django") / "tests",
        env={**os.environ, "PYTHONPATH": str(tmp_path)},
        check=True,
    )
