"""Generated programs that save one path in overlapping ways, on `dht://` and on the local file system.

The intended differences all come from atomic saves, so the local program writes to a draft and renames it:

- A file whose `with` block fails before it is closed leaves the path unchanged.
- A file that is only garbage-collected does so too, if a write that began later has been stored.
"""

from __future__ import annotations

import random
from contextlib import suppress

import fsspec
import pytest


class Program:
    def __init__(self, fs, root):
        self.fs = fs
        self.root = root
        self.path = f"{root}/file"
        self.files = {}

    def target(self, step):
        return self.path

    def publish(self, step, is_collected=False):
        """Nothing is left to do."""

    def open(self, step, mode):
        self.files[step] = self.fs.open(self.target(step), mode)
        self.files[step].write(b"%d" % step if "b" in mode else str(step))

    def end(self, step, how):
        if how == "collect":
            del self.files[step]
        elif how == "close":
            self.files.pop(step).close()
        else:
            with suppress(KeyError), self.files.pop(step) as file:
                try:
                    raise KeyError
                except KeyError:
                    if how == "close in a handler":
                        file.close()
                    if how != "block":
                        raise
        if how != "failed block":
            self.publish(step, how == "collect")

    def save(self, step, route):
        if route == "pipe":
            self.fs.pipe(self.target(step), b"%d" % step)
        elif route == "another client":
            type(self.fs)(skip_instance_cache=True).pipe(self.target(step), b"%d" % step)
        else:
            self.fs.pipe(f"{self.root}/source", b"%d" % step)
            getattr(self.fs, route)(f"{self.root}/source", self.target(step))
        self.publish(step)

    def content(self):
        return self.fs.cat(self.path) if self.fs.isfile(self.path) else None


class LocalProgram(Program):
    stored = -1

    def target(self, step):
        return f"{self.root}/draft-{step}"

    def publish(self, step, is_collected=False):
        if not (is_collected and self.stored > step):
            self.fs.mv(self.target(step), self.path)
            self.stored = step


@pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.parametrize("seed", range(4))
def test_overlapping_saves_end_as_on_a_local_disk(seed, nodes, prefix, tmp_path, monkeypatch):
    monkeypatch.setenv("AGI_DHT_CONNECT", nodes)
    ours = Program(fsspec.filesystem("dht"), prefix[:-1])
    local = LocalProgram(fsspec.filesystem("file"), tmp_path)
    rng = random.Random(seed)
    history = []
    for step in range(120):
        if ours.files and (rng.random() < len(ours.files) / 4 or step > 110):
            how = rng.choice(["collect"] * 4 + ["close", "block", "failed block", "close in a handler"])
            history.append(("end", rng.choice([*ours.files]), how))
        elif rng.random() < 0.7 and step <= 110:
            history.append(("open", step, rng.choice(["wb", "w", "w+b"])))
        else:
            history.append(("save", step, rng.choice(["pipe", "copy", "mv", "another client"])))
        for program in (ours, local):
            getattr(program, history[-1][0])(*history[-1][1:])
        assert ours.content() == local.content(), history[-8:]
