"""Submits a Slurm job that kills a node under load and checks every acknowledged write, and prints a report.

Run it in a clone on a shared file system. Other options, such as --partition=NAME, are passed to sbatch.
"""

from __future__ import annotations

import argparse
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import msgspec

from lab.physical import machine
from lab.physical.report import NODES_MIN, HostResult, problems, render
from lab.releases import ROOT

HOST_PROGRAM = [sys.executable, "-m", "lab.physical.host"]
SECONDS = 30
SECONDS_MAX = 300
JOB_S = 20 * 60
TOTAL_S = 2 * 3600
"""The limit of the job together with its time in the queue."""
STOP_S = 120
INTERRUPTED = 130


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m lab physical", description=__doc__, allow_abbrev=False)
    parser.add_argument("-N", "--nodes", type=int, default=NODES_MIN, help="one on each host (default: %(default)s)")
    parser.add_argument("--seconds", type=int, default=SECONDS, help="the duration of the load (default: %(default)s)")
    parser.add_argument("--local", action="store_true", help="try it on this machine, without Slurm")
    parser.add_argument("--directory", type=Path, default=ROOT, help="where to keep the data (default: the clone)")
    options, for_sbatch = parser.parse_known_args(arguments)
    if options.nodes < NODES_MIN:
        parser.error(f"--nodes must be at least {NODES_MIN}; got {options.nodes}")
    if not 1 <= options.seconds <= SECONDS_MAX:
        parser.error(f"--seconds must be from 1 to {SECONDS_MAX}; got {options.seconds}")
    if not options.directory.is_dir():
        parser.error(f"--directory must exist; got {options.directory}")
    if options.local and for_sbatch:
        parser.error(f"--local takes no options of sbatch; got {shlex.join(for_sbatch)}")
    if not options.local and not shutil.which("sbatch"):
        parser.error("sbatch was not found: run this on a login node, or pass --local")

    software = machine.software()
    with tempfile.TemporaryDirectory(prefix="physical-", dir=options.directory.resolve()) as name:
        work = Path(name)
        log = work / "log"
        log.touch()
        launch = [sys.executable, "-m", "agi.core.dht.cli", "launch", "--path", str(work / "store")]
        program = [*HOST_PROGRAM, name, str(options.seconds)]
        if options.local:
            code = _run_here([*launch, f"--per-host={options.nodes}", "--", *program], log)
        else:
            job = [*launch, "--", "srun", "--kill-on-bad-exit", *program]
            code = _submit(job, [f"--nodes={options.nodes}", *for_sbatch], log)
        paths = [work / f"{rank}.json" for rank in range(1 if options.local else options.nodes)]
        results = [msgspec.json.decode(path.read_bytes(), type=HostResult) for path in paths if path.exists()]
        found = problems(results, len(paths), code)
        if found:  # The log has host names and paths, so it is no part of the report.
            sys.stderr.write(log.read_text(errors="replace"))
    sys.stdout.write(render(software, results, found))
    return int(bool(found))


def _environment() -> dict[str, str]:
    """Leaves out the variables that would change the defaults, or that belong to an enclosing job."""
    ignored = ("DHT_", "AGI_DHT_", "SLURM_")
    kept = ("SLURM_CONF", "SLURM_CONF_SERVER")  # sbatch finds its cluster by these.
    return {name: value for name, value in os.environ.items() if name in kept or not name.startswith(ignored)}


def _run_here(command: list[str], log: Path) -> int:
    with log.open("w") as output:
        launch = subprocess.Popen(command, cwd=ROOT, env=_environment(), stdout=output, stderr=output)
    try:
        return launch.wait(JOB_S)
    finally:
        launch.terminate()
        launch.wait(STOP_S)


def _submit(command: list[str], options: list[str], log: Path) -> int:
    """Returns the job's exit code. Cancels the job if the wait is interrupted."""
    limits = [f"--time={JOB_S // 60}", f"--deadline=now+{TOTAL_S}", "--no-requeue"]
    job = ["--job-name=agi-dht-physical", "--ntasks-per-node=1", "--export=ALL", f"--output={log}"]
    sbatch = subprocess.Popen(
        ["sbatch", "--wait", "--parsable", *limits, *job, *options, f"--wrap=exec {shlex.join(command)}"],
        cwd=ROOT,
        env=_environment(),
        stdout=subprocess.PIPE,
        text=True,
        start_new_session=True,  # It must outlive Ctrl-C, to tell when the nodes have stopped writing.
    )
    assert sbatch.stdout is not None
    with sbatch.stdout as output:
        number = output.readline().strip().partition(";")[0]
    if not number:
        return sbatch.wait(STOP_S)
    try:
        sys.stderr.write(f"waiting for job {number}, which takes a few minutes once it starts\n")
        return sbatch.wait(TOTAL_S + STOP_S)
    finally:
        if sbatch.poll() is None:
            sys.stderr.write(f"cancelling job {number}\n")
            subprocess.run(["scancel", number], timeout=STOP_S, check=False)
            sbatch.wait(STOP_S)


if __name__ == "__main__":
    for each in signal.SIGTERM, signal.SIGHUP:
        signal.signal(each, signal.default_int_handler)
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(INTERRUPTED)
