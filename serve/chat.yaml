# yaml-language-server: $schema=../raylm/schemas/ray-serve.json
# Serves one model. Run `serve deploy serve/chat.yaml`; it only imports the installed package, so any folder works.
proxy_location: HeadOnly
http_options:
  host: 127.0.0.1
  port: 8000
applications:
  - name: raylm
    route_prefix: /
    import_path: raylm.serving:build_app
    args:
      model: HuggingFaceTB/SmolLM2-135M-Instruct
