# An AWS cluster that autoscales from zero to four GPU nodes, and keeps its runs in a bucket.
# We haven't run it on AWS.
# First install boto3, and create the two instance profiles and the files in file_mounts, as docs/cluster.md shows. Then:
#   ray up cluster/ray_up/aws.yaml
#   ray dashboard cluster/ray_up/aws.yaml       # forwards http://127.0.0.1:8265 for submitting jobs (docs/cluster.md)
#   ray down cluster/ray_up/aws.yaml            # terminates all nodes, so you stop paying for them
cluster_name: raylm # also part of /tmp/ray_tmp_mount/raylm below, where Ray puts the file_mounts on each host
max_workers: 4
idle_timeout_minutes: 10
provider:
  type: aws
  region: us-west-2
  cache_stopped_nodes: false # terminate nodes, because a stopped node's disk still costs money
auth: {ssh_user: ubuntu} # must have UID 1000, like the image's user
initialization_commands:
  - test "$(id -u)" = 1000 || { echo 'The ssh_user must have UID 1000 to share its files with the container.'; exit 1; }
  # For a shared folder instead of a bucket, uncomment these three commands and the last two run_options.
  # They mount an EFS file system, which must allow NFS traffic from the nodes.
  # - sudo mkdir -p /shared
  # - mountpoint -q /shared || sudo mount -t nfs4 YOUR-FILE-SYSTEM.efs.us-west-2.amazonaws.com:/ /shared
  # - sudo chown 1000 /shared
  # For a private registry, uncomment this command and its entry in file_mounts.
  # - docker login REGISTRY --username USER --password-stdin < /tmp/ray_tmp_mount/raylm/~/.ray/registry_password
docker:
  image: raylm:0.11.0 # built with cluster/image/Dockerfile and DEVICE=gpu; prefix it with your registry
  container_name: raylm
  run_options:
    - --env=NVIDIA_VISIBLE_DEVICES=all # Ray selects NVIDIA's runtime, which exposes no GPU without this
    - --env=RAY_AUTH_MODE=token
    - --env=RAY_JOB_STOP_WAIT_TIME_S=600 # time to save a checkpoint after `ray job stop`; Ray's default is 3
    - --env-file=/tmp/ray_tmp_mount/raylm/~/.ray/raylm.env
    # - --volume=/shared:/shared
    # - --env=HF_HOME=/shared/huggingface
file_mounts:
  ~/.ray/auth_token: ~/.ray/auth_token
  ~/.ray/raylm.env: ~/.ray/raylm.env # HF_TOKEN=... and other variables for the nodes; can be empty
  # ~/.ray/registry_password: ~/.ray/registry_password
setup_commands: [] # the image contains everything
head_node_type: head
available_node_types:
  head:
    resources: {CPU: 0} # keeps workers off the head
    node_config:
      InstanceType: m7i.xlarge # 16 GiB; a sweep reserves about 1 GiB for each concurrent trial
      # Needs the bucket, EC2 to start the workers, and iam:PassRole for their role, which Ray's default profile lacks.
      IamInstanceProfile: {Name: raylm-head}
      # The NVIDIA driver in Ray's default AMI is too old for PyTorch. To look up a current one:
      #   aws ssm get-parameter --region us-west-2 --query Parameter.Value --output text \
      #     --name /aws/service/deeplearning/ami/x86_64/base-oss-nvidia-driver-gpu-ubuntu-22.04/latest/ami-id
      ImageId: &ami YOUR-AMI-ID
      BlockDeviceMappings: &disk [{DeviceName: /dev/sda1, Ebs: {VolumeSize: 200, VolumeType: gp3}}]
  gpu:
    min_workers: 0
    max_workers: 4
    resources: {CPU: 16, GPU: 1}
    node_config:
      InstanceType: g6.4xlarge # one L4 with 24 GB, and 64 GiB of host memory for examples/methods/lisa_7b.yaml
      IamInstanceProfile: {Name: raylm-worker} # needs only the bucket. By default, Ray gives workers no role
      ImageId: *ami
      InstanceMarketOptions: {MarketType: spot} # a preempted run resumes from its last regular checkpoint
      BlockDeviceMappings: *disk # holds the base model and the export: up to 8 bytes per parameter
