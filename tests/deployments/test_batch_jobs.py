"""`agi-dht launch` with a real Slurm and sshd, however the job starts and ends."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import pytest
from end_to_end.slurm_support import LEFT, WAIT, in_lab

TRAIN = f"{sys.executable} {Path(__file__).with_name('checkpointing_job.py')}"
PREEMPT = "sbatch --quiet -p urgent -N3 --exclusive -o /dev/null --wrap true"
NODES = "ps -A -o args | grep -q '[a]gi.core.dht'"
SSHD = """
mkdir /run/sshd
ssh-keygen -q -t ed25519 -N '' -f key
for host in n1 n2; do
  ip netns exec $host /usr/sbin/sshd -f /dev/null -h $PWD/key -E $PWD/$host.log -o AuthorizedKeysFile=$PWD/key.pub \\
    -o StrictModes=no -o UsePAM=yes -o PidFile=none -o "SetEnv HOME=$PWD TMPDIR=$TMPDIR"
  echo "$host $(cat key.pub)" >>known
  until grep -qs listening $host.log; do sleep 0.1; done
done
ssh="ssh -F /dev/null -i key -o BatchMode=yes -o IdentityAgent=none -o UserKnownHostsFile=known"
"""


def hosts_and_zones(said: str) -> list[tuple[str, str]]:
    """Parses the output of `agi-dht ring`."""
    return sorted(re.findall(r"(?m)^dht-\d+ .* (n\d) +(\S+) *$", said))


@pytest.mark.parametrize(
    ("program", "end"),
    [
        pytest.param(TRAIN, PREEMPT, id="preemption"),
        pytest.param(f"srun -N1 -n1 {TRAIN}", PREEMPT, id="preemption of a step"),
        pytest.param(TRAIN, "scontrol update job=$job EndTime=now+2", id="time limit"),
        pytest.param(TRAIN, "scancel $job", id="scancel"),
        pytest.param(f"srun -N1 -n1 {TRAIN}", "scancel $job", id="scancel of a step"),
        pytest.param(TRAIN, "scancel --batch --signal=TERM $job", id="warning to the script"),
        pytest.param(TRAIN, "scancel --full --signal=TERM $job", id="warning to all"),
    ],
)
def test_the_next_job_reads_the_checkpoint(tmp_path: Path, program: str, end: str) -> None:
    said = in_lab(
        tmp_path,
        f"""
        job=$(sbatch --parsable -N3 --exclusive -t 60 -o out --wrap "exec agi-dht launch --path data -- {program}")
        until grep -qs training out; do sleep 0.1; done
        {end}
        {WAIT}
        cat out
        salloc --quiet -N3 agi-dht launch --path data -- agi-dht get checkpoint
        {LEFT}""",
    )
    assert said.endswith("\nweightsnothing is left\n"), said
    assert "restarting" not in said, said


@pytest.mark.parametrize("how", ["", '--hosts n1,n2 --rsh "$ssh"'], ids=["srun", "ssh"])
def test_nodes_stop_when_their_launcher_is_killed(tmp_path: Path, how: str) -> None:
    (tmp_path / "job").write_text(f"""
        agi-dht launch --per-host 2 {how} >out &
        until grep -qs CONNECT out; do kill -0 $!; sleep 0.1; done
        {NODES}
        kill -9 $!
        while {NODES}; do sleep 0.1; done""")
    in_lab(tmp_path, f"{SSHD}ssh=$ssh salloc -N2 bash -e job")


@pytest.mark.parametrize("mpi", ["none", "pmi2"])
def test_an_interactive_shell_launches_once(tmp_path: Path, mpi: str) -> None:
    (tmp_path / "typed").write_text(
        "agi-dht launch -- true; srun --overlap agi-dht launch -- true; touch over; exit 0\n"
    )
    keyboard = "(cat typed; until [ -e over ]; do sleep 0.1; done)"
    said = in_lab(tmp_path, f"{keyboard} | script -qc 'srun --mpi={mpi} -N3 --pty bash --norc' /dev/null")
    assert said.count("3 nodes serve") == 1, said
    assert said.count("started this command several times") == 3, said


@pytest.mark.parametrize(
    "start",
    ["salloc --quiet -N1 : -N2 sh -e job", f"sbatch --quiet -o out -N1 : -N2 job; {WAIT}; cat out"],
    ids=["salloc", "sbatch"],
)
def test_a_heterogeneous_job_has_nodes_in_every_component(tmp_path: Path, start: str) -> None:
    (tmp_path / "job").write_text("""#!/bin/sh -e
        agi-dht launch -- srun --het-group=1 -N1 -n1 agi-dht ring
        agi-dht launch --path small --max-hosts 1 -- agi-dht put k kept
        agi-dht launch --path small -- agi-dht get k""")
    said = in_lab(tmp_path, start)
    assert [host for host, _ in hosts_and_zones(said)] == ["n1", "n2", "n3"], said
    assert said.endswith("kept"), said


@pytest.mark.parametrize("export", ["NONE", "COLOUR=red"])
def test_tasks_find_the_cluster_in_a_job_that_exports_little(tmp_path: Path, export: str) -> None:
    dht = Path(sys.executable).with_name("agi-dht")
    job = f"HOME={tmp_path} OTHER=x {dht} launch -- srun /bin/sh -c '{dht} incr n; echo sees $COLOUR$OTHER.'"
    (tmp_path / "job").write_text(f"#!/bin/sh\n{job}")
    said = in_lab(tmp_path, f"sbatch --quiet -N3 --export={export} -o out job; {WAIT}; cat out")
    assert {"1", "2", "3", f"sees {export.partition('=')[2]}."} <= {*said.splitlines()}, said


def test_switches_become_zones_only_if_the_data_stays_balanced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    switches = "a Nodes=n[1-3]", "b Nodes=n4", "c Nodes=n5", "top Switches=a,b,c"
    monkeypatch.setenv("TOPOLOGY", "\n".join(f"SwitchName={each}" for each in switches))
    monkeypatch.setenv("HOSTS", "5")
    (tmp_path / "job").write_text("""
        agi-dht launch --max-hosts 3 -- sh -c 'agi-dht ring >some; srun agi-dht incr n >counts'
        agi-dht launch --max-hosts 3 --set node.zone= -- agi-dht ring >off
        agi-dht launch -- agi-dht ring >all""")
    in_lab(tmp_path, "salloc -N5 sh -e job")
    assert hosts_and_zones((tmp_path / "some").read_text()) == [("n1", "a"), ("n4", "b"), ("n5", "c")]
    assert sorted((tmp_path / "counts").read_text().split()) == [*"12345"]
    assert hosts_and_zones((tmp_path / "off").read_text()) == [("n1", "-"), ("n4", "-"), ("n5", "-")]
    assert hosts_and_zones((tmp_path / "all").read_text()) == [(f"n{i}", "-") for i in range(1, 6)]


def test_many_nodes_per_host_need_one_login(tmp_path: Path) -> None:
    """With its default limits, sshd drops logins at random once ten are in progress."""
    said = in_lab(tmp_path, f'{SSHD}agi-dht launch --hosts "n[1]" --rsh "$ssh" --per-host 16 -- true; ! {NODES}')
    assert "16 nodes serve on n1" in said, said
    assert (tmp_path / "n1.log").read_text().count("Accepted") == 1, said


def test_the_copy_that_a_job_suggests_works_on_the_login_node(tmp_path: Path) -> None:
    said = in_lab(
        tmp_path,
        f"""
        agi-dht put greeting hello --connect ./store
        submit() {{ sbatch -Q -N3 -o out --wrap "agi-dht launch --path $1 -- agi-dht get greeting"; {WAIT}; }}
        submit store
        sh -c "$(cut -s -d '`' -f 2 out)"
        submit store-new
        cat out""",
    )
    assert said.endswith("hello"), said
