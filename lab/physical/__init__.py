"""The run on physical machines (CONTRIBUTING.md): a Slurm job that kills a node under load, and checks every write.

- lab/physical/__main__.py: the command line, which submits the job and removes its files
- lab/physical/host.py: the program that runs on each host, under `agi-dht launch`
- lab/physical/machine.py: describes a host without identifying it
- lab/physical/report.py: combines the hosts' results into the verdict and the report; pure
"""
