# yaml-language-server: $schema=../raylm/schemas/ray-serve.json
# Serves two models behind one URL: serve deploy serve/models.yaml
proxy_location: HeadOnly
http_options:
  host: 127.0.0.1
  port: 8000
applications:
  - name: raylm
    route_prefix: /
    import_path: raylm.serving:build_app
    args:
      kv_cache_gib: 2 # per model
      models:
        - model: HuggingFaceTB/SmolLM2-135M-Instruct
          aliases: [small, default]
        - model: HuggingFaceTB/SmolLM2-360M-Instruct
          name: large
          num_replicas: 2
