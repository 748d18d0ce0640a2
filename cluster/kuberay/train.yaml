# Fine-tunes with ZeRO-3 on two pods: kubectl apply -f cluster/kuberay/storage.yaml -f cluster/kuberay/train.yaml
# If a worker pod dies, the run resumes from its latest checkpoint. If the head pod dies, KubeRay starts a new cluster
# and the run resumes there. KubeRay deletes the cluster when the run ends.
# docs/cluster.md shows how to create the secrets for a private registry and HF_TOKEN. We've run this file's containers
# on CPUs with the operator's commands, but not on Kubernetes.
apiVersion: ray.io/v1
kind: RayJob
metadata:
  name: raylm-train
  # labels: {kueue.x-k8s.io/queue-name: default} # to queue the job with Kueue
  # labels: {volcano.sh/queue-name: default} # or with Volcano, if the operator runs with batchScheduler.name=volcano
spec:
  entrypoint: >-
    python /home/raylm/app/jobs/train_zero3.py --model HuggingFaceTB/SmolLM2-135M-Instruct
    --data /home/raylm/app/examples/tickets.csv --output /shared/runs/zero3 --num-workers 2 --use-gpu false
  backoffLimit: 2 # retries, each on a new cluster
  preRunningDeadlineSeconds: 1800 # how long to wait for nodes and images
  shutdownAfterJobFinishes: true
  rayClusterSpec:
    rayVersion: 2.61.0
    authOptions: {mode: token} # KubeRay creates the token
    headGroupSpec:
      rayStartParams: {num-cpus: "0"} # keeps workers off the head
      template:
        spec:
          containers:
            - name: head
              image: raylm:0.9.0 # built with cluster/image/Dockerfile; prefix it with your registry
              env: &env
                - {name: HF_HOME, value: /shared/huggingface} # caches models and tokens for all pods and retries
                - {name: HF_TOKEN, valueFrom: {secretKeyRef: {name: raylm-hf-token, key: token, optional: true}}}
                - {name: RAY_JOB_STOP_WAIT_TIME_S, value: "600"} # time to save a checkpoint after `ray job stop`
              volumeMounts: &mounts
                - {name: shared, mountPath: /shared}
              resources:
                limits: {cpu: 2, memory: 8Gi}
          imagePullSecrets: &registry [{name: raylm-registry}] # only has to exist for a private registry
          securityContext: &security {fsGroup: 1000} # the image's user; see storage.yaml
          volumes: &volumes
            - {name: shared, persistentVolumeClaim: {claimName: raylm-shared}}
    workerGroupSpecs:
      - groupName: workers
        replicas: 2
        minReplicas: 2
        maxReplicas: 2
        rayStartParams: {object-store-memory: "5000000000"} # in bytes; Ray defaults to 30% of the pod's memory
        template:
          spec:
            containers:
              - name: worker
                image: raylm:0.9.0
                env: *env
                volumeMounts: *mounts
                resources:
                  # Enough for examples/methods/lisa_7b.yaml. For this small model, 16Gi is plenty.
                  limits: {cpu: 4, memory: 48Gi} # with GPUs, add nvidia.com/gpu: 1, and set --use-gpu true above
            imagePullSecrets: *registry
            securityContext: *security
            volumes: *volumes
  submitterPodTemplate: # KubeRay's default uses the head's image, but not its registry secret
    spec:
      restartPolicy: Never
      containers:
        - name: submitter
          image: raylm:0.9.0
          resources:
            limits: {cpu: 1, memory: 1Gi}
      imagePullSecrets: *registry
