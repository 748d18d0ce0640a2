#!/usr/bin/env bash
# Runs a real Slurm on the hosts h1 and h2 of hosts.sh, without systemd. Tested with Debian 12's Slurm 22.05.
#
#   slurm.sh start NAME    starts a host's daemons. Run it on h1, then on h2
#   slurm.sh clean NAME    removes the cgroup NAME, the only thing that outlives the hosts. Run it under `unshare --mount`
set -euo pipefail
group=/run/freezer/$2
mount -t tmpfs -o mode=755 tmpfs /run
mkdir /run/{munge,state,spool,freezer}
mount -t cgroup -o freezer cgroup /run/freezer

if [ "$1" = clean ]; then
  if [ -d "$group" ]; then find "$group" -depth -type d -delete; fi
  exit
fi

mkdir -p /mnt/slurm
mount --bind /mnt/slurm /etc/slurm
cd /etc/slurm
host=$(hostname)
if [ "$host" = h1 ]; then
  mungekey --create --keyfile munge.key
  echo 'CgroupPlugin=cgroup/v1' >cgroup.conf
  echo 'Name=gpu File=/run/gpu[0-7]' >gres.conf
  cat >slurm.conf <<END
ClusterName=test
SlurmctldHost=h1
SlurmUser=root
StateSaveLocation=/run/state
SlurmdSpoolDir=/run/spool
SlurmctldLogFile=/mnt/slurm/controller.log
SlurmdLogFile=/mnt/slurm/%n.log
# This plugin decides which processes get SIGTERM.
ProctrackType=proctrack/cgroup
# Longer than the tests wait, so every job has to end by itself.
KillWait=600
# A requeued job waits for its credential to expire, and then for the scheduler.
AuthInfo=cred_expire=10
SchedulerParameters=sched_interval=2
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU_Memory
# The nodes claim to have room for two jobs of the templates' size.
SlurmdParameters=config_overrides
GresTypes=gpu
NodeName=h[1-2] CPUs=64 RealMemory=600000 Gres=gpu:8
PartitionName=all Nodes=ALL Default=YES
END
fi
for index in {0..7}; do mknod "/run/gpu$index" c 240 "$index"; done

# The hosts share a kernel, so each gets its own branch of the freezer, and sees no other controller.
mount -t tmpfs tmpfs /sys/fs/cgroup
mkdir -p /sys/fs/cgroup/freezer "$group/$host"
mount --bind "$group/$host" /sys/fs/cgroup/freezer

munged --force --key-file "$PWD/munge.key" --log-file /run/munge/log --seed-file /run/munge/seed
if [ "$host" = h1 ]; then slurmctld; fi
slurmd
