"""Starts the site's virtual machines, and runs scripts in them. All state is in the directory that `prepare` built."""

from __future__ import annotations

import ast
import contextlib
import os
import shlex
import signal
import socket
import struct
import subprocess
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Self

NUMBERS = {"files": 10, "dht-1": 1, "dht-2": 2, "dht-3": 3}
"""The last byte of each guest's address."""
MOUNTS = {"/nfs": "vers=4.2", "/v3": "vers=3", "/nolock": "vers=3,nolock", "/local_lock": "vers=4.2,local_lock=all"}
"""The places at which each host mounts the same home directories, with their options."""
TIMEOUT_S = 1200
"""The limit of every wait, in real seconds."""
_pause = threading.Event().wait


def until(condition: Callable[[], object], describe: Callable[[], str]) -> None:
    """Waits for a condition. Raises TimeoutError with the description."""
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(describe())
        _pause(0.1)


def _run(*command: str | Path) -> None:
    subprocess.run(command, check=True, timeout=TIMEOUT_S, stdout=subprocess.DEVNULL)


class Clock:
    """The monotonic time of all guests, which pace.c derives from a file.

    The file has two steps and the number of the current one. A step is a real time, the site's time at that moment, and
    the factors by which the site is slower before and after it.
    """

    def __init__(self, path: Path) -> None:
        self.path = path

    def start(self) -> None:
        now = time.monotonic_ns()
        self.path.write_bytes(struct.pack("9q", 0, now, now, 1, 1, 0, 0, 1, 1))

    def now(self) -> float:
        _, real, site, before, after = self._step()
        since = time.monotonic_ns() - real
        return (site + since / (before if since < 0 else after)) / 1e9

    def slow_down(self, factor: int) -> None:
        current, real, site, _, before = self._step()
        at = time.monotonic_ns() + 10**9  # In the future, so that no clock runs backwards.
        step = struct.pack("4q", at, site + (at - real) // before, before, factor)
        with self.path.open("r+b", buffering=0) as file:
            os.pwrite(file.fileno(), step, 40 - 32 * current)
            os.pwrite(file.fileno(), bytes([1 - current]), 0)
        _pause(1)

    def _step(self) -> tuple[int, ...]:
        data = self.path.read_bytes()
        return data[0], *struct.unpack_from("4q", data, 8 + 32 * data[0])


class Job:
    """A script in a guest. Its output and exit status are in the host's files, so they survive a power loss."""

    def __init__(self, guest: Guest, name: str) -> None:
        self.guest = guest
        self._path = guest.box / name

    @property
    def output(self) -> str:
        return self._read(".out")

    @property
    def status(self) -> int | None:
        text = self._read(".rc")
        return int(text) if text else None

    def wait(self) -> str:
        """Returns the output, once the script has ended."""
        until(lambda: self.status is not None, lambda: f"still running on {self.guest.name}: {self.output[-2000:]}")
        return self.output

    def expect(self, text: str) -> bool:
        """Waits until the script has printed the text. Returns False if it ends without."""
        until(lambda: self.status is not None or text in self.output, lambda: f"no {text!r} in {self.output[-2000:]}")
        return text in self.output

    def stop(self) -> None:
        self.guest.run(f"kill -TERM -- -{int(self._read('.pid'))}", "root")
        self.wait()

    def _read(self, suffix: str) -> str:
        with contextlib.suppress(FileNotFoundError):
            return self._path.with_suffix(suffix).read_text(errors="replace")
        return ""


class Guest:
    """One virtual machine. It shares the directory `box` with the host, as /box."""

    def __init__(self, name: str, work: Path, network: str) -> None:
        self.name = name
        self._work = work
        self._network = network
        self._folder = work / "guests" / name
        self.box = self._folder / "box"

    @property
    def pid(self) -> int | None:
        with contextlib.suppress(OSError, ValueError):
            pid = int((self._folder / "pid").read_text())
            if bytes(self._folder) in Path(f"/proc/{pid}/cmdline").read_bytes():
                return pid
        return None

    def power_on(self, clock: Clock) -> None:
        work = self._work
        folder = self._folder
        number = NUMBERS[self.name]
        self.box.mkdir(parents=True)
        _run("mkfs.ext4", "-q", "-E", "lazy_itable_init=0", "-N", "30000", folder / "disk", "6G")
        _run("ip", "-n", self._network, "tuntap", "add", self.name, "mode", "tap")
        self.plug(is_plugged=True)
        command = f"""ip netns exec {self._network} env LD_PRELOAD={work}/pace.so PACE={clock.path}
            qemu-system-x86_64 -accel tcg -cpu Nehalem -smp 1 -m 1536 -nodefaults -display none -no-reboot -daemonize
            -pidfile {folder}/pid -serial file:{folder}/console -device virtio-rng-pci
            -initrd {work}/initrd -kernel {next(work.glob("extra/boot/vmlinuz-*"))}
            -drive file={folder}/disk,format=raw,if=virtio,cache=writeback
            -virtfs local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap
            -virtfs local,path={work}/extra,mount_tag=extra,security_model=none,readonly=on
            -virtfs local,path={self.box},mount_tag=box,security_model=none
            -device virtio-serial -chardev socket,id=control,path={folder}/control,server=on,wait=off
            -device virtserialport,chardev=control
            -netdev tap,id=net,ifname={self.name},script=no,downscript=no
            -device virtio-net-pci,netdev=net,romfile=,mac=52:54:00:77:00:{number:02x}"""
        kernel = "console=ttyS0 panic=-1 quiet mitigations=off nokaslr tsc=unstable"
        _run(*command.split(), "-append", f"{kernel} NAME={self.name} NUMBER={number} VENV={work}/venv")

    def wait_up(self) -> None:
        until((self.box / "up").exists, (self._folder / "console").read_text)

    def power_off(self) -> None:
        """Pulls the plug, so that whatever the guest has not written to its disk is lost."""
        if pid := self.pid:
            os.kill(pid, signal.SIGKILL)
            until(lambda: not self.pid, lambda: "QEMU did not end")

    def plug(self, *, is_plugged: bool) -> None:
        _run(
            "ip",
            "-n",
            self._network,
            "link",
            "set",
            self.name,
            "up",
            *["master", "switch"] * is_plugged or ["nomaster"],
        )

    def start(self, script: str, user: str = "ann") -> Job:
        name = str(time.time_ns())
        (self.box / f"{name}.sh").write_text(script)
        with socket.socket(socket.AF_UNIX) as link:
            link.connect(str(self._folder / "control"))
            link.sendall(f"{name} {user}\n".encode())
            until((self.box / f"{name}.pid").exists, lambda: f"{self.name} does not answer")
        return Job(self, name)

    def run(self, script: str, user: str = "ann") -> str:
        """Returns the output of a script that has to succeed."""
        job = self.start(script, user)
        output = job.wait()
        if job.status:
            raise RuntimeError(f"{script!r} exited with {job.status} on {self.name}: {output}")
        return output


class Interpreter:
    """A Python process in a guest. Calling it runs statements there, and returns the value of the last one, or the text
    of an error."""

    def __init__(self, guest: Guest, before: str = "cd") -> None:
        self._name = time.time_ns()
        self._sent = 0
        self._job = guest.start(f"{before}\nexec python /opt/site/interpreter.py {self._name}")

    def send(self, code: str) -> Callable[[], Any]:
        """Returns at once, with a function that waits for the result."""
        number = self._sent
        self._sent += 1
        draft = self._job.guest.box / f"{self._name}.draft"
        draft.write_text(code)
        draft.rename(draft.with_suffix(f".{number}"))

        def result() -> Any:
            if not self._job.expect(f"</{number}>"):
                raise RuntimeError(self._job.output[-2000:])
            return ast.literal_eval(self._job.output.partition(f"<{number}>")[2].partition(f"</{number}>")[0])

        return result

    def __call__(self, code: str) -> Any:
        return self.send(code)()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.send("os._exit(0)")


class Site:
    """The server `files` and the `hosts`, on a switch without an uplink."""

    def __init__(self, work: Path, slow: int) -> None:
        self._work = work
        self._slow = slow
        self._network = work.name
        self.clock = Clock(work / "pace")
        self.files, *self.hosts = [Guest(name, work, self._network) for name in NUMBERS]

    def boot(self) -> None:
        _run("ip", "netns", "add", self._network)
        _run("ip", "-n", self._network, "link", "add", "switch", "up", "type", "bridge")
        self.clock.start()
        for guest in self.files, *self.hosts:
            guest.power_on(self.clock)
        for guest in self.files, *self.hosts:
            guest.wait_up()
        for job in [host.start(f"/opt/site/preload {self._work}/venv", "root") for host in self.hosts]:
            job.wait()
        self.clock.slow_down(self._slow)
        for host in self.hosts:
            for place, options in MOUNTS.items():
                source = "files:/export" if "vers=3" in options else "files:/"
                host.run(f"mkdir -p {place}; mount -t nfs -o {shlex.quote(options)} {source} {place}", "root")

    def pass_time(self, seconds: float) -> None:
        """Waits while the clocks run at full speed."""
        self.clock.slow_down(1)
        _pause(seconds)
        self.clock.slow_down(self._slow)

    def shut_down(self) -> None:
        for guest in self.files, *self.hosts:
            guest.power_off()
        if Path("/run/netns", self._network).exists():
            _run("ip", "netns", "delete", self._network)
