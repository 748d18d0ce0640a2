# Installs raylm for a job or a Serve application, on a cluster whose nodes have only Ray:
#
#   ray job submit --runtime-env cluster/runtime_env.yaml --working-dir ~/project -- raylm train train.yaml
#
# Replace /shared with a folder that every node can read. docs/installation.md shows how to put these two files there.
uv:
  packages:
    - -r /shared/raylm/requirements.txt
    - /shared/raylm/raylm-0.11.0-py3-none-any.whl
  # requirements.txt lists every dependency except Ray, which has to stay the cluster's own.
  uv_pip_install_options: [--no-deps, --compile-bytecode]
config:
  setup_timeout_seconds: 900 # Ray fails a job that's still pending after this long anyway
