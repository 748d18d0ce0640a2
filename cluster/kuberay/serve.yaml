# Serves train.yaml's model from the bucket, with an OpenAI-compatible API. Fill in YOUR-BUCKET, then:
#   kubectl create secret generic raylm-api-key --from-literal=key=$(openssl rand -hex 32)
#   kubectl apply -f cluster/kuberay/service_account.yaml -f cluster/kuberay/serve.yaml
#   kubectl wait --for=condition=Ready --timeout=30m rayservice/raylm
#   kubectl port-forward service/raylm-serve-svc 8000 # requests name the model tickets
# Edit serveConfigV2 to upgrade the model in place. For any other change, KubeRay starts a second cluster, switches
# traffic over once it's ready, and deletes the old cluster.
# docs/cluster.md shows how to create the secrets for a private registry and HF_TOKEN. We haven't run this file on
# Kubernetes or on GPUs.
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
          model: s3://YOUR-BUCKET/runs/zero3 # or a Hub ID, such as HuggingFaceTB/SmolLM2-135M-Instruct
          name: tickets
          num_replicas: [1, 4] # autoscaling: minimum and maximum
          num_cpus: 4
          num_gpus: 1 # per replica
  rayClusterConfig:
    rayVersion: 2.61.0
    authOptions: {mode: token} # protects Ray's ports; the server's API key is set below
    enableInTreeAutoscaling: true # adds a pod when a replica doesn't fit
    autoscalerOptions: {version: v2, idleTimeoutSeconds: 300}
    # gcsFaultToleranceOptions: {redisAddress: redis:6379} # keeps serving while a lost head pod restarts. Needs Redis
    headGroupSpec:
      rayStartParams: {num-cpus: "0"} # keeps replicas off the head
      template:
        spec:
          containers:
            - name: head
              image: raylm:0.11.0 # built with cluster/image/Dockerfile and DEVICE=gpu; prefix it with your registry
              env: &env
                - {name: HF_TOKEN, valueFrom: {secretKeyRef: {name: raylm-hf-token, key: token, optional: true}}}
                - {name: VLLM_API_KEY, valueFrom: {secretKeyRef: {name: raylm-api-key, key: key}}}
                # What `raylm serve` sets for itself. Without these, requests go through Ray's much slower Python proxy.
                - {name: RAY_SERVE_ENABLE_HA_PROXY, value: "1"}
                - {name: RAY_SERVE_RUN_USER_CODE_IN_SEPARATE_THREAD, value: "0"}
                - {name: RAY_SERVE_RUN_ROUTER_IN_SEPARATE_LOOP, value: "0"}
                - {name: RAY_SERVE_PROXY_READY_CHECK_TIMEOUT_S, value: "60"}
                - {name: RAY_SERVE_PROXY_HEALTH_CHECK_TIMEOUT_S, value: "30"}
                - {name: RAY_SERVE_DIRECT_INGRESS_MIN_DRAINING_PERIOD_S, value: "5"}
                - {name: RAY_SERVE_HAPROXY_HARD_STOP_AFTER_S, value: "600"}
                - {name: RAY_SERVE_HAPROXY_MAXCONN, value: "4096"}
                - {name: RAY_SERVE_HAPROXY_METRICS_ENABLED, value: "0"}
                - name: RAY_SERVE_HAPROXY_RETRY_ON # lets HAProxy notice clients that disconnect early
                  value: "conn-failure\nno option splice-request"
                - name: RAY_SERVE_HAPROXY_HEALTH_CHECK_INTER # makes /health return 503 while no replica is running
                  value: |-
                    5s
                    http-request set-var(txn.is_health) bool(true) if { path_end /health }
                    http-request set-header x-request-timeout-seconds 2 if { path_end /health }
                    http-response set-status 503 if { status 408 } { var(txn.is_health) -m found }
                    default-server
              volumeMounts: &mounts [] # see shared_folder.yaml
              resources:
                limits: {cpu: 2, memory: 8Gi}
          serviceAccountName: raylm # gives access to the bucket; see service_account.yaml
          imagePullSecrets: &registry [{name: raylm-registry}] # only has to exist for a private registry
          securityContext: &security {fsGroup: 1000} # the image's user
          volumes: &volumes [] # see shared_folder.yaml
    workerGroupSpecs:
      - groupName: workers
        # For accelerator_type to start a pod, name the GPU here, and select its nodes with nodeSelector below.
        # resources: {"accelerator_type:L4": "1"}
        minReplicas: 0
        maxReplicas: 5 # one spare, because an upgrade starts a new replica before stopping an old one
        template:
          spec:
            containers:
              - name: worker
                image: raylm:0.11.0
                env: *env
                volumeMounts: *mounts
                resources:
                  limits: {cpu: 4, memory: 16Gi, nvidia.com/gpu: 1} # for CPUs, remove the GPU and set num_gpus to 0
                  requests: {ephemeral-storage: 40Gi} # each pod downloads the model, and another during an upgrade
            # nodeSelector: {cloud.google.com/gke-accelerator: nvidia-l4} # on EKS, use node.kubernetes.io/instance-type
            tolerations: [{key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}]
            serviceAccountName: raylm
            imagePullSecrets: *registry
            securityContext: *security
            volumes: *volumes
