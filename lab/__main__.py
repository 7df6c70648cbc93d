"""Lists and runs the programs that look for bugs: `python -m lab NAME`."""

import sys

from lab.launcher import Program, launch

PROGRAMS = {
    "sim": Program("lab.run", "simulate each feature under faults, from a seed"),
    "coverage": Program("lab.branch_coverage", "measure the branches that the simulation reaches"),
    "failover": Program("lab.failover", "make every kind of call while one simulated node fails"),
    "links": Program("lab.links", "make every kind of call on slow simulated links and disks"),
    "full-replicas": Program("lab.workloads.full_replicas", "simulate garbage collection on full disks"),
    "sick-nodes": Program("lab.workloads.sick_nodes", "measure calls while one simulated node is degraded"),
    "commit-model": Program("lab.models.commit_model", "check every interleaving of the one-round commit"),
    "exactly-once": Program("lab.models.exactly_once", "check every order of retried operations"),
    "crash-states": Program("lab.crash_states", "open every directory that a power loss could leave"),
    "chaos": Program("lab.chaos", "inject faults into real nodes, and check the history"),
    "site": Program("lab.site", "run on emulated hosts, with NFS, sshd and Slurm"),
    "physical": Program("lab.physical", "kill a node under load on a Slurm cluster, and check every write"),
    "soak": Program("lab.soak", "make the swarm's calls on real nodes"),
    "aging": Program("lab.aging", "check that nothing grows under steady load"),
    "ranks": Program("lab.ranks", "start thousands of clients together, simulated or real"),
    "barriers": Program("lab.barriers", "count the messages of a barrier"),
    "costs": Program("lab.scale.costs", "count the messages and syncs of each basic operation"),
    "growth": Program("lab.scale.growth", "count how those costs grow with the number of nodes"),
    "job-graphs": Program("lab.scale.job_graphs", "count the time and messages of campaigns and pipelines"),
    "rack-loss": Program("lab.scale.rack_loss", "take a rack from 256 simulated nodes"),
    "scale": Program("lab.scale.run", "measure failure detection and the ring at up to 5,000 members"),
}

if __name__ == "__main__":
    sys.exit(launch("lab", PROGRAMS))
