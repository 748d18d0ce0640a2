#!/usr/bin/env bash
# Creates isolated hosts h1, h2, ... on one machine, to test Ray clusters. Each host has its own network, processes,
# mounts and host name, and therefore its own /tmp, /root and /dev/shm. Needs root and iproute2.
#
#   hosts.sh up N                 creates N hosts with the addresses 10.77.0.1 to 10.77.0.N
#   hosts.sh run hK COMMAND...    runs a command on a host, in the folder DIR
#   hosts.sh off hK               powers a host off: ends all its processes immediately
#   hosts.sh cut hK | join hK     disconnects a host from the network, or connects it again
#   hosts.sh down                 removes everything
#
# ROOT       folder for the files of the hosts. ROOT/shared is /mnt on all hosts, ROOT/hK/tmp is /tmp on host K
# VISIBLE    folders below /tmp and /root that all hosts see at the same path, such as the virtual environment
# SHARED_ON  hosts that have the shared folder at /mnt. Default: all. The others have a folder of their own there
# OWNER      id of a process. The hosts end when it ends. Default: they run until `down`
set -euo pipefail
ROOT=${ROOT:-/tmp/raylm-hosts}
NET=10.77.0
export ROOT NET VISIBLE=${VISIBLE:-} OWNER=${OWNER:-1}

# The host's first process. It reads its id from the /proc of the machine, before it mounts its own.
host() {
  local name=$1 mnt=$2 dir=$ROOT/$1 pid folder
  hostname "$name"
  read -r pid _ </proc/self/stat
  touch "$dir/started"
  until ip link show eth0 &>/dev/null; do sleep 0.05; done
  ip link set lo up
  ip addr add "$NET.${name#h}/24" dev eth0
  ip link set eth0 up
  for folder in $VISIBLE; do
    mkdir -p "$dir$folder"
    mount --bind "$folder" "$dir$folder"
  done
  mount -t tmpfs -o size=4g tmpfs /dev/shm
  mount --bind "$dir/etc-hosts" /etc/hosts
  mount --bind "$mnt" /mnt
  mount -t proc proc /proc
  echo "$pid" >"$dir/pid"
  mount --rbind "$dir/root" /root
  mount --rbind "$dir/tmp" /tmp
  touch /tmp/.ready
  while :; do sleep 1000 & wait $! || :; done # unlike `exec sleep`, it also waits for processes that lost their parent
}

# The first process of all hosts. It has the bridge that connects them.
machine() {
  local count=$1 k j dir mnt pid
  ip link add br0 type bridge
  ip link set br0 up
  for k in $(seq "$count"); do
    dir=$ROOT/h$k
    mnt=$ROOT/shared
    if [[ " ${SHARED_ON-h$k} " != *" h$k "* ]]; then mnt=$dir/mnt; fi
    mkdir -p "$dir/tmp" "$dir/root" "$mnt"
    chmod 1777 "$dir/tmp"
    { echo "127.0.0.1 localhost"; for j in $(seq "$count"); do echo "$NET.$j h$j"; done; } >"$dir/etc-hosts"
    unshare --net --mount --uts --ipc --pid --fork --kill-child --propagation private \
      bash "$0" _host "h$k" "$mnt" >"$dir/log" 2>&1 &
    pid=$!
    until [ -e "$dir/started" ]; do sleep 0.05; done
    ip link add "h$k" type veth peer name eth0 netns "$pid"
    ip link set "h$k" master br0 up
  done
  for k in $(seq "$count"); do
    until [ -e "$ROOT/h$k/tmp/.ready" ]; do sleep 0.05; done
  done
  read -r pid _ </proc/self/stat
  echo "$pid" >"$ROOT/pid"
  touch "$ROOT/ready"
  while [ -d "/proc/$OWNER" ]; do sleep 1; done
}

case ${1:-help} in
up)
  mkdir -p "$ROOT/shared"
  unshare --net --mount --pid --fork --kill-child --propagation private \
    bash "$0" _machine "$2" </dev/null >"$ROOT/log" 2>&1 &
  while [ ! -e "$ROOT/ready" ]; do
    if ! kill -0 $! 2>/dev/null; then cat "$ROOT"/log "$ROOT"/h*/log; exit 1; fi >&2
    sleep 0.05
  done ;;
run)
  name=$2; shift 2
  exec nsenter --target "$(cat "$ROOT/$name/pid")" --net --mount --uts --ipc --pid \
    env HOME=/root TMPDIR=/tmp sh -c 'cd "$0" && exec "$@"' "${DIR:-/root}" "$@" ;;
off) kill -KILL "$(cat "$ROOT/$2/pid")" ;;
cut) nsenter --target "$(cat "$ROOT/pid")" --net ip link set "$2" nomaster ;;
join) nsenter --target "$(cat "$ROOT/pid")" --net ip link set "$2" master br0 ;;
down)
  if [ -e "$ROOT/pid" ]; then kill -KILL "$(cat "$ROOT/pid")" 2>/dev/null || true; fi
  rm -rf --one-file-system "$ROOT" ;;
_machine) machine "$2" ;;
_host) host "$2" "$3" ;;
*) sed -n '2,17p' "$0" ;;
esac
