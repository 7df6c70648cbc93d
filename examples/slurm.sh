#!/bin/bash
#SBATCH --job-name=share-work
#SBATCH --nodes=3
#SBATCH --ntasks-per-node=2
#SBATCH --time=00:10:00

# Activate the Python environment here if `agi-dht` is not on the PATH. It must have the same path on all hosts.

# Runs one node and two tasks on each of the three hosts. The cluster stops when the program exits.
agi-dht launch -- srun python examples/share_work.py
