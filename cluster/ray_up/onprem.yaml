# A cluster on your own machines. Each needs Docker, SSH and a shared file system (such as NFS) mounted at /shared. See
# docs/cluster.md for the commands. `ray down` stops Ray but leaves the machines running.
# For an S3-compatible store instead, remove both options with /shared, and put its AWS_* variables in raylm.env.
# We've run it over SSH on three hosts without GPUs, with Podman in Docker's place.
cluster_name: raylm # also part of /tmp/ray_tmp_mount/raylm below, where Ray puts the file_mounts on each host
provider:
  type: local
  head_ip: 192.168.1.10
  worker_ips: [192.168.1.11, 192.168.1.12]
auth: {ssh_user: ubuntu, ssh_private_key: ~/.ssh/id_ed25519} # must have UID 1000, like the image's user
initialization_commands:
  - test "$(id -u)" = 1000 || { echo 'The ssh_user must have UID 1000 to share its files with the container.'; exit 1; }
  # For a private registry, uncomment this command and its entry in file_mounts.
  # - docker login REGISTRY --username USER --password-stdin < /tmp/ray_tmp_mount/raylm/~/.ray/registry_password
docker:
  image: raylm:0.11.0 # built with cluster/image/Dockerfile; prefix it with your registry
  container_name: raylm
  run_options:
    - --env=NVIDIA_VISIBLE_DEVICES=all # Ray selects NVIDIA's runtime, which exposes no GPU without this
    - --env=RAY_AUTH_MODE=token
    - --env=RAY_JOB_STOP_WAIT_TIME_S=600 # time to save a checkpoint after `ray job stop`; Ray's default is 3
    - --env=HF_HOME=/shared/huggingface
    - --env-file=/tmp/ray_tmp_mount/raylm/~/.ray/raylm.env
    - --volume=/shared:/shared
    # With InfiniBand or RoCE, add these two options. Without them, NCCL uses TCP.
    # - --device=/dev/infiniband
    # - --ulimit=memlock=-1
file_mounts:
  ~/.ray/auth_token: ~/.ray/auth_token
  ~/.ray/raylm.env: ~/.ray/raylm.env # HF_TOKEN=... and other variables for the nodes; can be empty
  # ~/.ray/registry_password: ~/.ray/registry_password
head_start_ray_commands:
  - ray stop
  # Ray 2.61's default autoscaler takes the head for one of the workers, and leaves a machine out.
  - RAY_enable_autoscaler_v2=0 ray start --head --port=6379 --autoscaling-config=~/ray_bootstrap_config.yaml
