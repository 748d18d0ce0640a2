# yaml-language-server: $schema=../../raylm/schemas/train.json
# QLoRA on gpt-oss-20b with one 24 GB GPU.
# Memory is planned, not measured: 12.0 GiB for the weights, 15.7 GiB at peak, excluding CUDA overhead.
# Needs the `quantization` extra. The first run converts the MXFP4 files to bf16, which takes 39 GiB of disk space. The
# export takes another 39 GiB.
#   raylm train examples/recipes/gpt_oss_20b.yaml data=YOUR_FILE
# Serve the result on a 24 GB GPU (12.8 GiB of weights), as an adapter on the original MXFP4 files. Clients request
# the model `adapter`. With expert_rank, serve runs/gpt_oss_20b instead, which needs an 80 GB GPU.
#   raylm serve openai/gpt-oss-20b --adapter runs/gpt_oss_20b/adapter
model:
  path: openai/gpt-oss-20b
data:
  train: examples/data/identity.json
  max_seq_len: 2048
run:
  output: runs/gpt_oss_20b
cluster:
  use_gpu: true
training:
  method: qlora
lora:
  rank: 16
  alpha: 32
  # expert_rank: auto  # also trains the experts, but needs more memory (docs/models.md)
