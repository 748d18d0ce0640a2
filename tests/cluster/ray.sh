#!/usr/bin/env bash
# Starts a Ray cluster with token authentication on the hosts of hosts.sh: ray.sh CPUS_OF_H1 [CPUS_OF_H2 ...]
# h1 is the head. Further arguments of `ray start` for it are in HEAD_OPTIONS.
# With FIRST_HOST=K, the arguments start at hK, and these hosts join the running cluster.
set -euo pipefail
run=$(dirname "$0")/hosts.sh
export RAY_AUTH_MODE=token RAY_AUTH_TOKEN=${RAY_AUTH_TOKEN:-$(printf 'a%.0s' {1..64})}
export RAY_worker_niceness=0 # by default, other programs of the machine slow workers down
# Ray sees the memory of the whole machine on each host. With fixed ports, it does not wait for its agents, which would
# end the node on a busy machine.
options="--object-store-memory=300000000 --disable-usage-stats --dashboard-agent-grpc-port=20001"
options="$options --runtime-env-agent-port=20002 --metrics-export-port=20003 --dashboard-agent-listen-port=20004"
k=$((${FIRST_HOST:-1} - 1))
for cpus; do
  k=$((k + 1))
  place="--address=10.77.0.1:6379"
  if [ $k = 1 ]; then place="--head --dashboard-host=0.0.0.0 ${HEAD_OPTIONS:-}"; fi
  for attempt in 1 2 3; do # Ray allows 30 s for the start of a node, which a busy machine can exceed
    # shellcheck disable=SC2086
    if log=$("$run" run h$k ray start $place --node-ip-address=10.77.0.$k --num-cpus="$cpus" $options 2>&1); then break; fi
    if [ $attempt = 3 ]; then echo "$log"; exit 1; fi >&2
    "$run" run h$k ray stop --force >/dev/null # of this host only, which sees no other processes
  done
done
