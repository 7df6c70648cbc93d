"""A small site of virtual machines, on which the product meets separate kernels, NFS, sshd and Slurm.

Four QEMU guests run under software emulation, in a network namespace without an uplink. `files` is the NFS server and
Slurm's controller, and `dht-1` to `dht-3` are the hosts, each with Debian's default /etc/hosts. The product runs as an
ordinary user whose home directory is on NFS, with `root_squash`.

Two aids make emulation fast enough for the product's time limits. Python starts as a fork of a process that has
imported the product (lab/site/guest/preloaded.py), and all clocks run several times slower (pace.c).
"""
