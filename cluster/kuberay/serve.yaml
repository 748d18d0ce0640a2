# Serves a model with OpenAI's API:
#   kubectl create secret generic raylm-api-key --from-literal=key=$(openssl rand -hex 32)
#   kubectl apply -f cluster/kuberay/storage.yaml -f cluster/kuberay/serve.yaml
# Change serveConfigV2 to upgrade the model in the running cluster. After any other change, KubeRay starts a second
# cluster, sends all requests there when it is ready, and deletes the first one.
apiVersion: ray.io/v1
kind: RayService
metadata:
  name: raylm
spec:
  serveConfigV2: |
    proxy_location: EveryNode
    http_options: {host: 0.0.0.0, port: 8000}
    applications:
      - name: raylm
        route_prefix: /
        import_path: raylm.serving:build_app
        args:
          model: HuggingFaceTB/SmolLM2-135M-Instruct # or an export, such as /shared/runs/tiny/export
          num_replicas: [1, 4] # as many as the requests need
          num_cpus: 4
          # num_gpus: 1
  rayClusterConfig:
    rayVersion: 2.61.0
    authOptions: {mode: token} # for Ray's ports. The API key of the server is below
    enableInTreeAutoscaling: true # starts a pod for each replica that does not fit
    autoscalerOptions: {version: v2, idleTimeoutSeconds: 300}
    # gcsFaultToleranceOptions: {redisAddress: redis:6379} # keeps serving while a lost head pod restarts. Needs Redis
    headGroupSpec:
      rayStartParams: {num-cpus: "0"} # no replicas here
      template:
        spec:
          containers:
            - name: head
              image: raylm:1.0.0 # built with cluster/image/Dockerfile; add the address of your registry
              env: &env
                - {name: HF_HOME, value: /shared/huggingface} # downloads models once for all pods
                - {name: VLLM_API_KEY, valueFrom: {secretKeyRef: {name: raylm-api-key, key: key}}}
              volumeMounts: &mounts
                - {name: shared, mountPath: /shared}
              resources:
                limits: {cpu: 2, memory: 8Gi}
          securityContext: &security {fsGroup: 1000} # lets the image's user write to the volume
          volumes: &volumes
            - {name: shared, persistentVolumeClaim: {claimName: raylm-shared}}
    workerGroupSpecs:
      - groupName: workers
        minReplicas: 1
        maxReplicas: 5 # one more than replicas, because an upgrade starts a new one before it stops an old one
        template:
          spec:
            containers:
              - name: worker
                image: raylm:1.0.0
                env: *env
                volumeMounts: *mounts
                resources:
                  limits: {cpu: 4, memory: 16Gi} # with GPUs, add nvidia.com/gpu: 1, and set num_gpus above
            securityContext: *security
            volumes: *volumes
