# yaml-language-server: $schema=../raylm/schemas/ray-serve.json
# An autoscaling server for a GPU cluster. Set `model` and `api_key_file`, then run: serve deploy serve/production.yaml
proxy_location: EveryNode
http_options:
  host: 0.0.0.0 # plain HTTP, so put a load balancer with TLS in front of it
  port: 8000
applications:
  - name: raylm
    route_prefix: /
    import_path: raylm.serving:build_app
    args:
      model: s3://my-bucket/runs/sft/export # each node downloads it with its own credentials
      name: assistant # clients keep using this name when the model changes
      api_key_file: /etc/raylm/api.key # the same path on all nodes
      max_model_len: 8192
      num_replicas: [1, 4] # autoscaling: minimum and maximum
      target_ongoing_requests: 32 # per replica
      num_gpus: 2 # per replica, on one node
      engine:
        tensor_parallel_size: 2 # automatic if a GPU node is running, but this cluster may scale to zero
      limits:
        request_timeout_s: 300
