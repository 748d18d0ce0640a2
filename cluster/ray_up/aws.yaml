# A cluster on AWS with one GPU node, and up to four if jobs need them. First, run: ray get-auth-token --generate
#   ray up cluster/ray_up/aws.yaml
#   ray dashboard cluster/ray_up/aws.yaml       # connects http://127.0.0.1:8265; then submit jobs (docs/cluster.md)
#   ray down cluster/ray_up/aws.yaml            # ends all nodes and their costs
cluster_name: raylm
max_workers: 4
idle_timeout_minutes: 10
provider:
  type: aws
  region: us-west-2
  cache_stopped_nodes: false # terminates nodes. Stopped ones keep their disks, which cost money
auth: {ssh_user: ubuntu}
initialization_commands: # mounts a file system of EFS, which must allow NFS from the nodes
  - sudo mkdir -p /shared
  - mountpoint -q /shared || sudo mount -t nfs4 YOUR-FILE-SYSTEM.efs.us-west-2.amazonaws.com:/ /shared
  - sudo chown 1000 /shared
docker:
  image: raylm:1.0.0 # built with cluster/image/Dockerfile and DEVICE=gpu; add the address of your registry
  container_name: raylm
  run_options:
    - --env=RAY_AUTH_MODE=token
    - --env=RAY_JOB_STOP_WAIT_TIME_S=600 # time for a checkpoint after `ray job stop`; Ray's default is 3
    - --env=HF_HOME=/shared/huggingface
    - --volume=/shared:/shared
file_mounts: {~/.ray/auth_token: ~/.ray/auth_token}
setup_commands: [] # the image contains everything
head_node_type: head
available_node_types:
  head:
    resources: {CPU: 0} # no workers here
    node_config:
      InstanceType: m7i.xlarge
      # The newest image with an NVIDIA driver. Ray's default image has a driver that PyTorch no longer supports.
      ImageId: &ami resolve:ssm:/aws/service/deeplearning/ami/x86_64/base-oss-nvidia-driver-gpu-ubuntu-22.04/latest/ami-id
      BlockDeviceMappings: &disk [{DeviceName: /dev/sda1, Ebs: {VolumeSize: 200, VolumeType: gp3}}]
  gpu:
    min_workers: 1
    max_workers: 4
    resources: {CPU: 16, GPU: 1}
    node_config:
      InstanceType: g6.4xlarge # one L4 with 24 GB, and 64 GiB of host memory for examples/methods/lisa_7b.yaml
      ImageId: *ami
      InstanceMarketOptions: {MarketType: spot} # a run continues after a node is lost
      BlockDeviceMappings: *disk
