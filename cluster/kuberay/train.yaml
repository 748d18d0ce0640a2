# Fine-tunes with ZeRO-3 on two GPU pods, which start on demand, and keeps the run in a bucket. Fill in YOUR-BUCKET, then:
#   kubectl apply -f cluster/kuberay/service_account.yaml -f cluster/kuberay/train.yaml
# If a worker pod dies, the run resumes from its latest checkpoint. If the head pod dies, KubeRay starts a new cluster
# and the run resumes there. KubeRay deletes the cluster when the run ends.
# docs/cluster.md shows how to create the secrets for a private registry and HF_TOKEN. We haven't run this file on
# Kubernetes or on GPUs.
apiVersion: ray.io/v1
kind: RayJob
metadata:
  name: raylm-train
  # A queue admits a job at a fixed size, so first remove both autoscaler lines, and set replicas and minReplicas to 2.
  # labels: {kueue.x-k8s.io/queue-name: default} # to queue the job with Kueue
  # labels: {volcano.sh/queue-name: default} # or with Volcano, if the operator runs with batchScheduler.name=volcano
spec:
  entrypoint: >-
    python /home/raylm/app/jobs/train_zero3.py --model HuggingFaceTB/SmolLM2-135M-Instruct
    --data /home/raylm/app/examples/tickets.csv --output s3://YOUR-BUCKET/runs/zero3 --num-workers 2 --use-gpu true
  backoffLimit: 2 # retries, each on a new cluster
  preRunningDeadlineSeconds: 1800 # how long to wait for the head's node and image
  shutdownAfterJobFinishes: true
  rayClusterSpec:
    rayVersion: 2.61.0
    authOptions: {mode: token} # KubeRay creates the token
    enableInTreeAutoscaling: true
    autoscalerOptions: {version: v2, idleTimeoutSeconds: 600} # keeps a pod between planning, training and the export
    headGroupSpec:
      rayStartParams: {num-cpus: "0"} # keeps workers off the head
      template:
        spec:
          containers:
            - name: head
              image: raylm:0.11.0 # built with cluster/image/Dockerfile and DEVICE=gpu; prefix it with your registry
              env: &env
                - {name: HF_TOKEN, valueFrom: {secretKeyRef: {name: raylm-hf-token, key: token, optional: true}}}
                - {name: RAY_JOB_STOP_WAIT_TIME_S, value: "600"} # time to save a checkpoint after `ray job stop`
              volumeMounts: &mounts [] # see shared_folder.yaml
              resources:
                limits: {cpu: 2, memory: 8Gi} # a sweep reserves about 1Gi for each concurrent trial
          serviceAccountName: raylm # gives access to the bucket; see service_account.yaml
          imagePullSecrets: &registry [{name: raylm-registry}] # only has to exist for a private registry
          securityContext: &security {fsGroup: 1000} # the image's user
          volumes: &volumes [] # see shared_folder.yaml
    workerGroupSpecs:
      - groupName: workers
        # For accelerator_type to start a pod, name the GPU here, and select its nodes with nodeSelector below.
        # resources: {"accelerator_type:L4": "1"}
        replicas: 0
        minReplicas: 0
        maxReplicas: 2
        rayStartParams: {object-store-memory: "5000000000"} # in bytes; Ray defaults to 30% of the pod's memory
        template:
          spec:
            containers:
              - name: worker
                image: raylm:0.11.0
                env: *env
                volumeMounts: *mounts
                resources:
                  # Enough for examples/methods/lisa_7b.yaml. For this small model, 16Gi is plenty.
                  limits: {cpu: 4, memory: 48Gi, nvidia.com/gpu: 1} # for CPUs, remove the GPU and set --use-gpu false
                  requests: {ephemeral-storage: 60Gi} # the base model and the export: up to 8 bytes per parameter
            # nodeSelector: {cloud.google.com/gke-accelerator: nvidia-l4} # on EKS, use node.kubernetes.io/instance-type
            tolerations: [{key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}]
            serviceAccountName: raylm
            imagePullSecrets: *registry
            securityContext: *security
            volumes: *volumes
  submitterPodTemplate: # KubeRay's default uses the head's image, but not its registry secret
    spec:
      restartPolicy: Never
      containers:
        - name: submitter
          image: raylm:0.11.0
          resources:
            limits: {cpu: 1, memory: 1Gi}
      imagePullSecrets: *registry
