# An AWS cluster that autoscales from one to four GPU nodes. First, run: ray get-auth-token --generate
#   ray up cluster/ray_up/aws.yaml
#   ray dashboard cluster/ray_up/aws.yaml       # forwards http://127.0.0.1:8265 for submitting jobs (docs/cluster.md)
#   ray down cluster/ray_up/aws.yaml            # terminates all nodes, so you stop paying for them
cluster_name: raylm
max_workers: 4
idle_timeout_minutes: 10
provider:
  type: aws
  region: us-west-2
  cache_stopped_nodes: false # terminate nodes, because a stopped node's disk still costs money
auth: {ssh_user: ubuntu}
initialization_commands: # mounts an EFS file system, which must allow NFS traffic from the nodes
  - sudo mkdir -p /shared
  - mountpoint -q /shared || sudo mount -t nfs4 YOUR-FILE-SYSTEM.efs.us-west-2.amazonaws.com:/ /shared
  - sudo chown 1000 /shared
docker:
  image: raylm:0.9.0 # built with cluster/image/Dockerfile and DEVICE=gpu; prefix it with your registry
  container_name: raylm
  run_options:
    - --env=RAY_AUTH_MODE=token
    - --env=RAY_JOB_STOP_WAIT_TIME_S=600 # time to save a checkpoint after `ray job stop`; Ray's default is 3
    - --env=HF_HOME=/shared/huggingface
    - --volume=/shared:/shared
file_mounts: {~/.ray/auth_token: ~/.ray/auth_token}
setup_commands: [] # the image contains everything
head_node_type: head
available_node_types:
  head:
    resources: {CPU: 0} # keeps workers off the head
    node_config:
      InstanceType: m7i.xlarge
      # The latest image with an NVIDIA driver. The driver in Ray's default image is too old for PyTorch.
      ImageId: &ami resolve:ssm:/aws/service/deeplearning/ami/x86_64/base-oss-nvidia-driver-gpu-ubuntu-22.04/latest/ami-id
      BlockDeviceMappings: &disk [{DeviceName: /dev/sda1, Ebs: {VolumeSize: 200, VolumeType: gp3}}]
  gpu:
    min_workers: 1
    max_workers: 4
    resources: {CPU: 16, GPU: 1}
    node_config:
      InstanceType: g6.4xlarge # one L4 with 24 GB, and 64 GiB of host memory for examples/methods/lisa_7b.yaml
      ImageId: *ami
      InstanceMarketOptions: {MarketType: spot} # runs resume after a preemption
      BlockDeviceMappings: *disk
