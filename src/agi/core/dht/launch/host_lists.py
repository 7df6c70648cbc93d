"""Parses lists of hosts, as users, MPI and batch systems write them."""

from __future__ import annotations

import itertools
import math
import re
import sys
from pathlib import Path

from agi.core.dht.errors import ConfigError
from agi.core.dht.runtime.text import decode_text

_HOST = re.compile(r"\w[\w.-]*")
_SLOTS = re.compile(r"^\d+\*|:\d+$")
_SLOT_COUNT = re.compile(r"[1-9]\d*")
_OPTION = re.compile(r"\s[\w-]+\s*=\s*\S*")
_COMMA = re.compile(r",(?![^\[]*\])")
"""A comma outside of brackets."""
_RANGES = re.compile(r"\[(\d{1,18}(?:-\d{1,18})?(?:,\d{1,18}(?:-\d{1,18})?)*)\]")


def hosts_named(text: str) -> list[str]:
    """Parses the value of --hosts, which is a list or the path of a host file. Raises ConfigError."""
    try:
        lines = decode_text(Path(text).read_bytes(), f"--hosts: {text}").splitlines()
        names = [name for line in lines for name in _hosts_in_row(line.partition("#")[0])]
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


def _hosts_in_row(line: str) -> list[str]:
    """Returns the hosts on one line of a file. Grid Engine writes one host, its slots, QUEUE@HOST and more."""
    words = _words(line)
    if len(words) > 1 and words[1].isdigit() and not _alternates(words):
        if len(words) > 2 and "@" not in words[2]:
            sys.stderr.write(f"warning: --hosts: using only the host {words[0]} from the line {line.strip()!r}\n")
        return _hosts_in(words[0])
    return _hosts_in(line)


def _hosts_in(text: str) -> list[str]:
    """Returns the hosts in a list, without their slot counts and options. Raises ConfigError."""
    words = _words(text)
    if _alternates(words):
        words = words[::2]
    elif any(map(str.isdigit, words[1:])):
        raise ConfigError(f"--hosts must give a slot count for every host or for none; got {text.strip()!r}")
    # Colons separate hosts only in the form of `bjobs`, 4*n1:n2. Elsewhere they may precede an interface.
    entries = [entry for word in words for entry in (re.split(r":(?!\d+(?::|$))", word) if "*" in word else [word])]
    return [name for entry in entries for name in _expand_pattern(_SLOTS.sub("", entry))]


def _words(text: str) -> list[str]:
    return _COMMA.sub(" ", _OPTION.sub("", text)).split()


def _alternates(words: list[str]) -> bool:
    """Whether every host is followed by its slot count, as LSF writes them."""
    are_hosts = not any(word.isdigit() or "@" in word for word in words[::2])
    return len(words) % 2 == 0 and are_hosts and all(map(_SLOT_COUNT.fullmatch, words[1::2]))
