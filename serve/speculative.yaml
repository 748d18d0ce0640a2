# yaml-language-server: $schema=../raylm/schemas/ray-serve.json
# Usage: serve deploy serve/speculative.yaml. A small draft model proposes tokens, and the large one verifies them.
proxy_location: HeadOnly
http_options:
  host: 127.0.0.1
  port: 8000
applications:
  - name: raylm
    route_prefix: /
    import_path: raylm.serving:build_app
    args:
      model: HuggingFaceTB/SmolLM2-1.7B-Instruct
      max_model_len: 2048
      kv_cache_gib: 2 # on a CPU
      speculation:
        method: draft_model # or suffix, without `model`, for a fine-tune whose replies resemble each other
        model: HuggingFaceTB/SmolLM2-135M-Instruct # must have the same vocabulary
        num_speculative_tokens: 4 # at most: a busy CPU drafts fewer
