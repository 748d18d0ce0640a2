# A Google Cloud cluster that autoscales from zero to four GPU nodes, and keeps its runs in a bucket.
# We haven't run it on Google Cloud.
# See docs/cluster.md for the commands and the workers' service account.
cluster_name: raylm # also part of /tmp/ray_tmp_mount/raylm below, where Ray puts the file_mounts on each host
max_workers: 4
idle_timeout_minutes: 10
provider:
  type: gcp
  region: us-central1
  availability_zone: us-central1-a
  project_id: your-project
  cache_stopped_nodes: false # delete nodes, because a stopped node's disk still costs money
auth: {ssh_user: ubuntu} # must have UID 1000, like the image's user
initialization_commands:
  - test "$(id -u)" = 1000 || { echo 'The ssh_user must have UID 1000 to share its files with the container.'; exit 1; }
  # For a shared folder instead of a bucket, uncomment these three commands and the last two run_options.
  # They mount a Filestore share.
  # - sudo mkdir -p /shared
  # - mountpoint -q /shared || sudo mount -t nfs YOUR-FILESTORE-ADDRESS:/YOUR-SHARE /shared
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
setup_commands: [] # the image contains everything but Google's client, which starts the nodes
head_setup_commands: [pip install google-api-python-client]
head_node_type: head
available_node_types:
  head:
    resources: {CPU: 0} # keeps workers off the head
    node_config:
      # Ray gives the head its own service account, which can start nodes and use the project's buckets.
      machineType: n2-standard-4 # 16 GiB; a sweep reserves about 1 GiB for each concurrent trial
      disks: &disk
        - boot: true
          autoDelete: true
          initializeParams:
            diskSizeGb: 200
            sourceImage: projects/deeplearning-platform-release/global/images/family/common-cu129-ubuntu-2204-nvidia-580
  gpu:
    min_workers: 0
    max_workers: 4
    resources: {CPU: 16, GPU: 1, "accelerator_type:L4": 1} # what the autoscaler expects of machineType
    node_config:
      machineType: g2-standard-16 # one L4 with 24 GB, and 64 GiB of host memory for examples/methods/lisa_7b.yaml
      disks: *disk # holds the base model and the export: up to 8 bytes per parameter
      serviceAccounts: # needs roles/storage.objectAdmin on the bucket. By default, Ray gives workers no account
        - email: raylm-worker@your-project.iam.gserviceaccount.com
          scopes: [https://www.googleapis.com/auth/cloud-platform]
      # Spot nodes: a preempted run resumes from its last regular checkpoint.
      scheduling: {provisioningModel: SPOT, instanceTerminationAction: DELETE, onHostMaintenance: TERMINATE}
