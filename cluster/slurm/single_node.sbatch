#!/bin/bash
# Runs a command on one node, where raylm starts Ray itself. Activate raylm's environment, then submit:
#   sbatch cluster/slurm/single_node.sbatch raylm train run.yaml output=runs/mine resume=auto
#SBATCH --job-name=raylm --time=12:00:00
#SBATCH --nodes=1 --ntasks-per-node=1 --gpus-per-node=1 --cpus-per-task=8 --mem=64G
# SIGTERM comes five minutes before the time limit, which leaves time for a checkpoint.
#SBATCH --signal=B:TERM@300 --requeue --open-mode=append
set -eu -o allexport
: "${1:?Add the command to run, such as raylm train run.yaml}"

# The job has its own Ray, token and folder, so it can share the node with other jobs and users.
RAY_ADDRESS=local
RAY_AUTH_MODE=token
RAY_AUTH_TOKEN=$(openssl rand -hex 32)
RAY_TMPDIR=$(mktemp -d "/tmp/ray-$SLURM_JOB_ID-XXXXXX")

# Keep the exec: Slurm only signals this script's own process.
exec "$@"
