# A cluster on your own machines. Each needs Docker, SSH and a shared file system (such as NFS) mounted at /shared. See
# aws.yaml for the commands. `ray down` stops Ray but leaves the machines running.
cluster_name: raylm
provider:
  type: local
  head_ip: 192.168.1.10
  worker_ips: [192.168.1.11, 192.168.1.12]
auth: {ssh_user: ubuntu, ssh_private_key: ~/.ssh/id_ed25519}
docker:
  image: raylm:0.9.0 # built with cluster/image/Dockerfile; prefix it with your registry
  container_name: raylm
  run_options:
    - --env=RAY_AUTH_MODE=token
    - --env=RAY_JOB_STOP_WAIT_TIME_S=600 # time to save a checkpoint after `ray job stop`; Ray's default is 3
    - --env=HF_HOME=/shared/huggingface
    - --volume=/shared:/shared
    # With InfiniBand or RoCE, add these two options. Without them, NCCL uses TCP.
    # - --device=/dev/infiniband
    # - --ulimit=memlock=-1
file_mounts: {~/.ray/auth_token: ~/.ray/auth_token}
