"""Parses lists of hosts, as users, MPI and batch systems write them."""

from __future__ import annotations

import itertools
import math
import re
from pathlib import Path

from agi.core.dht.errors import ConfigError
from agi.core.dht.runtime.byte_order_mark import without_byte_order_mark

_HOST = re.compile(r"\w[\w.-]*")
_SLOTS = re.compile(r"^\d+\*|:\d+$")
_OPTION = re.compile(r"\s[\w-]+\s*=\s*\S*")
_COMMA = re.compile(r",(?![^\[]*\])")
"""A comma outside of brackets."""
_RANGES = re.compile(r"\[(\d{1,18}(?:-\d{1,18})?(?:,\d{1,18}(?:-\d{1,18})?)*)\]")


def hosts_named(text: str) -> list[str]:
    """Parses the value of --hosts, which is a list or the path of a host file. Raises ConfigError."""
    try:
        lines = without_byte_order_mark(Path(text).read_bytes()).splitlines()
        names = [name for line in lines for name in _hosts_in(line.partition(b"#")[0].decode(errors="replace"))]
    except OSError as error:
        if "/" in text or isinstance(error, PermissionError):
            raise ConfigError(f"--hosts: cannot read {text}: {error.strerror}") from None
        # An empty entry is an error, because it is usually an unset shell variable.
        names = [name for entry in _COMMA.split(text) for name in _hosts_in(entry) or [""]]
    for name in names:
        if not _HOST.fullmatch(name):
            raise ConfigError(f"--hosts must be a list of host names or a host file; got {name!r}")
    if not names:
        raise ConfigError(f"--hosts: {text} lists no hosts")
    return list(dict.fromkeys(names))


def expand(hosts: str) -> list[str]:
    """Returns the names in a Slurm host list. Raises ConfigError.

    >>> expand("n[08-10,12],r[1-2]gpu")
    ['n08', 'n09', 'n10', 'n12', 'r1gpu', 'r2gpu']
    """
    return [name for pattern in _COMMA.split(hosts) if pattern for name in _expand_pattern(pattern)]


def _expand_pattern(pattern: str) -> list[str]:
    parts = _RANGES.split(pattern)
    brackets = [[(span.partition("-")[0], span.rpartition("-")[2]) for span in each.split(",")] for each in parts[1::2]]
    sizes = [[int(last) - int(first) + 1 for first, last in spans] for spans in brackets]
    if any(min(each) < 1 for each in sizes) or math.prod(map(sum, sizes)) > 1_000_000:
        raise ConfigError(f"a range of hosts must ascend, and have at most a million names; got {pattern!r}")
    choices = [[text] for text in parts]
    choices[1::2] = [
        [str(number).zfill(len(first)) for first, last in spans for number in range(int(first), int(last) + 1)]
        for spans in brackets
    ]
    return ["".join(each) for each in itertools.product(*choices)]


def _hosts_in(line: str) -> list[str]:
    """Returns the hosts on one line, without their slot counts and options."""
    words = _COMMA.sub(" ", _OPTION.sub("", line)).split()
    if len(words) > 1 and words[1].isdigit():
        # LSF alternates hosts and their slots. Grid Engine writes one host, its slots, the queue and more.
        alternates = len(words) % 2 == 0 and all(map(str.isdigit, words[1::2])) and "@" not in line
        words = [words[0], *(word for word in words[2::2] if alternates and not word.isdigit())]
    entries = [entry for word in words for entry in re.split(r":(?=\d+\*|[A-Za-z])", word)]  # `bjobs`: 4*n1:4*n2
    return [name for entry in entries for name in _expand_pattern(_SLOTS.sub("", entry))]
