# A cluster on your own machines, which need Docker, SSH and a folder /shared of a common file server (such as NFS).
# The commands are those of aws.yaml. `ray down` stops Ray; the machines keep running.
cluster_name: raylm
provider:
  type: local
  head_ip: 192.168.1.10
  worker_ips: [192.168.1.11, 192.168.1.12]
auth: {ssh_user: ubuntu, ssh_private_key: ~/.ssh/id_ed25519}
docker:
  image: raylm:1.0.0 # built with cluster/image/Dockerfile; add the address of your registry
  container_name: raylm
  run_options:
    - --env=RAY_AUTH_MODE=token
    - --env=RAY_JOB_STOP_WAIT_TIME_S=600 # time for a checkpoint after `ray job stop`; Ray's default is 3
    - --env=HF_HOME=/shared/huggingface
    - --volume=/shared:/shared
    # With InfiniBand or RoCE, add these two options. Without them, NCCL uses TCP.
    # - --device=/dev/infiniband
    # - --ulimit=memlock=-1
file_mounts: {~/.ray/auth_token: ~/.ray/auth_token}
