"""Makes the tables of child processes behave as if they were not in the page cache. Needs Linux and a C compiler.

A preloaded library sleeps before each read of a table. That models a device with a deep queue, such as NVMe, a cloud
volume or a parallel file system. A read that continues its thread's last one in the same file sleeps once per 128 KiB,
as with the kernel's readahead.
"""

from __future__ import annotations

import contextlib
import os
import struct
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest import mock

SOURCE = r"""
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

enum { FILES = 256, READAHEAD_BYTES = 128 * 1024 };
static volatile int *delay_us;
static ssize_t (*real_pread)(int, void *, size_t, off_t);
static __thread off_t read_up_to[FILES];

__attribute__((constructor)) static void start(void) {
    int fd = open(DELAY_FILE, O_RDONLY);
    delay_us = mmap(NULL, sizeof(int), PROT_READ, MAP_SHARED, fd, 0);
    close(fd);
    real_pread = dlsym(RTLD_NEXT, "pread");
}

static int is_table(int fd) {
    char link[32], path[4096];
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t length = readlink(link, path, sizeof path);
    return length > 4 && !memcmp(path + length - 4, ".sst", 4);
}

ssize_t pread(int fd, void *to, size_t size, off_t at) {
    if (*delay_us && is_table(fd)) {
        off_t end = at + size;
        int was_read_ahead = at && at == read_up_to[fd % FILES] && at / READAHEAD_BYTES == end / READAHEAD_BYTES;
        read_up_to[fd % FILES] = end;
        if (!was_read_ahead) usleep(*delay_us);
    }
    return real_pread(fd, to, size, at);
}

ssize_t pread64(int fd, void *to, size_t size, off64_t at) { return pread(fd, to, size, at); }
"""


@contextlib.contextmanager
def slow_reads() -> Iterator[Callable[[float], None]]:
    """Affects the processes that start inside the block. Yields a function that sets the delay in ms, at first 0."""
    with tempfile.TemporaryDirectory(prefix="dht-slow-reads-") as folder, Path(folder, "delay").open("wb") as delay:

        def set_delay_ms(milliseconds: float) -> None:
            os.pwrite(delay.fileno(), struct.pack("i", int(1000 * milliseconds)), 0)

        set_delay_ms(0)
        library = f"{folder}/slow_reads.so"
        command = ["cc", "-O", "-shared", "-fPIC", f'-DDELAY_FILE="{delay.name}"', "-xc", "-", "-o", library, "-ldl"]
        subprocess.run(command, input=SOURCE.encode(), check=True, timeout=120)
        with mock.patch.dict(os.environ, LD_PRELOAD=library):
            yield set_delay_ms
