# Fine-tunes a model: kubectl apply -f cluster/kuberay/storage.yaml -f cluster/kuberay/train.yaml
# If a worker pod is lost, the run continues from its newest checkpoint. If the head pod is lost, KubeRay starts a new
# cluster, which continues too (training.resume=auto). KubeRay deletes the cluster when the run has ended.
apiVersion: ray.io/v1
kind: RayJob
metadata:
  name: raylm-train
  # labels: {kueue.x-k8s.io/queue-name: default} # wait in a queue of Kueue
  # labels: {volcano.sh/queue-name: default} # or of Volcano, if the operator runs with batchScheduler.name=volcano
spec:
  entrypoint: >-
    raylm train /home/raylm/app/examples/tiny.yaml run.dir=/shared/runs/tiny training.resume=auto
    cluster.num_workers=2 training.global_batch_size=2
  backoffLimit: 2 # new clusters after a failure
  preRunningDeadlineSeconds: 1800 # do not wait longer for nodes and images
  shutdownAfterJobFinishes: true
  rayClusterSpec:
    rayVersion: 2.61.0
    authOptions: {mode: token} # KubeRay creates the token
    headGroupSpec:
      rayStartParams: {num-cpus: "0"} # no workers here
      template:
        spec:
          containers:
            - name: head
              image: raylm:1.0.0 # built with cluster/image/Dockerfile; add the address of your registry
              env: &env
                - {name: HF_HOME, value: /shared/huggingface} # downloads models once for all pods
                - {name: RAY_JOB_STOP_WAIT_TIME_S, value: "600"} # time for a checkpoint after `ray job stop`
              volumeMounts: &mounts
                - {name: shared, mountPath: /shared}
              resources:
                limits: {cpu: 2, memory: 8Gi}
          securityContext: &security {fsGroup: 1000} # lets the image's user write to the volume
          volumes: &volumes
            - {name: shared, persistentVolumeClaim: {claimName: raylm-shared}}
    workerGroupSpecs:
      - groupName: workers
        replicas: 2
        minReplicas: 2
        maxReplicas: 2
        rayStartParams: {object-store-memory: "5000000000"} # bytes of the pod's memory; Ray's default is 30%
        template:
          spec:
            containers:
              - name: worker
                image: raylm:1.0.0
                env: *env
                volumeMounts: *mounts
                resources:
                  # Enough for examples/methods/lisa_7b.yaml. For tiny.yaml, 16Gi is plenty.
                  limits: {cpu: 4, memory: 48Gi} # with GPUs, add nvidia.com/gpu: 1
            securityContext: *security
            volumes: *volumes
