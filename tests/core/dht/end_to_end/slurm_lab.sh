#!/bin/bash
# Runs a command in a Slurm cluster with three hosts, all on this machine: slurm_lab.sh FOLDER COMMAND...
# SHOWN lists directories that all hosts share, besides the parent of FOLDER. HOSTS is another number of hosts, and
# TOPOLOGY has the lines of topology.conf. A job in the partition `urgent` preempts others.
#
# Everything lives in namespaces of its own, and the kernel removes it when this script ends. The hosts n1, n2 and n3 have
# their own name, network and temporary directories. The command runs on a fourth host, the controller. Exit code 77:
# Slurm did not start, and the last line on stderr says why.
set -eu
if [ $$ != 1 ]; then
  exec unshare --mount --net --uts --ipc --pid --fork --kill-child --mount-proc --propagation private "$0" "$@"
fi
lab=$1 hosts=${HOSTS:-3}
shift
mkdir -p "$lab"/{state,spool,log,tmp}
export TMPDIR=$lab/tmp SLURM_CONF=$lab/slurm.conf
unset "${!SLURM_JOB@}"

mount -t tmpfs tmpfs /run
mkdir -p /run/netns /run/munge
hostname control
ip link set lo up
ip link add bridge0 type bridge
ip address add 10.77.2.100/24 dev bridge0
ip link set bridge0 up
printf '%s\n' '127.0.0.1 localhost' '10.77.2.100 control' >"$lab/hosts"
seq "$hosts" | sed 's/.*/10.77.2.& n&/' >>"$lab/hosts"
mount --bind "$lab/hosts" /etc/hosts

cat >"$SLURM_CONF" <<CONF
ClusterName=lab
SlurmctldHost=control
SlurmUser=root
AuthType=auth/munge
CredType=cred/munge
ProctrackType=proctrack/linuxproc
TaskPlugin=task/affinity
SelectType=select/cons_tres
SelectTypeParameters=CR_Core_Memory
MpiDefault=none
KillWait=30
PreemptType=preempt/partition_prio
PreemptMode=CANCEL
SchedulerParameters=bf_interval=1,sched_interval=1
StateSaveLocation=$lab/state
SlurmdSpoolDir=$lab/spool/%n
SlurmctldLogFile=$lab/log/control
SlurmdLogFile=$lab/log/%n
SlurmctldPidFile=/run/slurmctld.pid
SlurmdPidFile=/run/%n.pid
NodeName=n[1-$hosts] CPUs=2 RealMemory=4000 State=UNKNOWN
PartitionName=main Nodes=ALL Default=YES State=UP GraceTime=10
PartitionName=urgent Nodes=ALL PriorityTier=2
${TOPOLOGY:+TopologyPlugin=topology/tree}
CONF
echo "${TOPOLOGY:-}" >"$lab/topology.conf"
printf 'CgroupPlugin=cgroup/v1\nCgroupMountpoint=/sys/fs/cgroup\n' >"$lab/cgroup.conf"
head -c 1024 /dev/urandom >"$lab/munge.key"
chmod 600 "$lab/munge.key"
munged --force --key-file="$lab/munge.key" --seed-file="$lab/seed" --log-file="$lab/log/munge" --pid-file=/run/munged.pid \
  2>"$lab/log/munged"
slurmctld
for number in $(seq "$hosts"); do
  host=n$number
  ip netns add $host
  ip link add port$number type veth peer name eth0 netns $host
  ip link set port$number master bridge0 up
  ip -n $host address add 10.77.2.$number/24 dev eth0
  ip -n $host link set eth0 up
  ip -n $host link set lo up
  mkdir "$lab/spool/$host"
  sed "s/.* $host$/127.0.1.1 $host/" "$lab/hosts" >"$lab/$host.hosts"  # as on Debian
  # slurmd looks for control groups, which it does not need here.
  ip netns exec $host unshare --uts sh -ec "
    hostname $host
    mount --bind '$lab/$host.hosts' /etc/hosts
    mount -t tmpfs tmpfs /sys/fs/cgroup
    '${0%/*}/own_tmp.sh' '${lab%/*}' $SHOWN
    mount -t tmpfs tmpfs '$TMPDIR'
    exec slurmd" || { tail -n 1 "$lab/log/$host" >&2; exit 77; }
done
for _ in $(seq 300); do
  if [ "$(sinfo --noheader --partition=main --states=idle --format=%D)" = "$hosts" ]; then
    "$@"
    exit
  fi
  sleep 0.1
done
tail -n 1 "$lab/log/control" >&2
exit 77
