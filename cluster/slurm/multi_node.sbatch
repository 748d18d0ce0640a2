#!/bin/bash
# Runs a command on a Ray cluster that spans the job's nodes. Activate raylm's environment, then submit from a shared
# folder:
#   sbatch cluster/slurm/multi_node.sbatch raylm train run.yaml output=runs/mine resume=auto num_workers=8
#SBATCH --job-name=raylm --time=12:00:00
#SBATCH --nodes=2 --ntasks-per-node=1 --gpus-per-node=4 --cpus-per-task=32 --mem=256G
# SIGTERM comes five minutes before the time limit, which leaves time for a checkpoint.
#SBATCH --signal=B:TERM@300 --requeue --open-mode=append
set -eu -o allexport # srun's tasks need the variables and functions too
: "${1:?Add the command to run, such as raylm train run.yaml}"

# The job has its own token, folder and ports, so it can share nodes with other jobs and users.
# Slurm ends its processes. Don't add `ray stop`, which would stop your other jobs too.
unset RAY_ADDRESS RAY_API_SERVER_ADDRESS
RAY_AUTH_MODE=token
RAY_AUTH_TOKEN=$(openssl rand -hex 32)
RAY_TMPDIR=$(mktemp -d "/tmp/ray-$SLURM_JOB_ID-XXXXXX")
RAY_USAGE_STATS_ENABLED=0
RAY_worker_niceness=0

# By default, Ray starts an idle process per core, and gives its object store 30% of the whole node's memory.
RAY_enable_worker_prestart=0
RAY_prestart_worker_first_driver=0
memory_mib=${SLURM_MEM_PER_NODE:-$((${SLURM_MEM_PER_CPU:-0} * SLURM_CPUS_PER_TASK))}
if ((memory_mib > 0)); then
  RAY_DEFAULT_OBJECT_STORE_MAX_MEMORY_BYTES=$((memory_mib * 2 ** 20 * 30 / 100))
fi

# This is `ray start`, without its requests to the clouds' metadata services.
start_ray() {
  python -P -m raylm.cluster.ray_start --num-cpus="$SLURM_CPUS_PER_TASK" --min-worker-port=0 --max-worker-port=0 \
    --dashboard-agent-listen-port=0 "$@" >/dev/null
}

run_node() {
  if [ "$SLURMD_NODENAME" != "$head_node" ]; then
    mkdir -m 700 "$RAY_TMPDIR"
    start_ray --address="$RAY_ADDRESS"
  fi
  # The last checkpoint needs every node, so ignore SIGTERM and stay until the head closes its port.
  trap '' TERM
  while (: <"/dev/tcp/${RAY_ADDRESS%:*}/${RAY_ADDRESS##*:}") 2>/dev/null; do sleep 2; done
}

# Port 0 means any free port, which Ray Client's server doesn't support. Ray Train needs the dashboard.
start_ray --head --port=0 --dashboard-port=0 --ray-client-server-port=$((20000 + SLURM_JOB_ID % 10000))
head_node=$SLURMD_NODENAME
RAY_ADDRESS=$(cat "$RAY_TMPDIR/ray/ray_current_cluster")

# A job that's submitted from inside another inherits its memory settings and CPU binding, which srun would reject.
if [ -n "${SLURM_MEM_PER_NODE:-}" ]; then unset SLURM_MEM_PER_CPU SLURM_MEM_PER_GPU; fi
# With --wait, a task that fails takes the others with it.
srun --ntasks="$SLURM_JOB_NUM_NODES" --ntasks-per-node=1 --cpus-per-task="$SLURM_CPUS_PER_TASK" \
  --cpu-bind=none --export=ALL --wait=1 bash -euc run_node &
python - <<END &
import sys, time, ray
ray.init(logging_level="error")
deadline = time.monotonic() + 600
while sum(node["Alive"] for node in ray.nodes()) < $SLURM_JOB_NUM_NODES:
    if time.monotonic() > deadline:
        sys.exit("Some nodes didn't join Ray within 10 minutes. See their logs in $RAY_TMPDIR.")
    time.sleep(1)
END
wait -n # until all nodes have joined, or one has failed

# Keep the exec: Slurm only signals this script's own process.
exec "$@"
