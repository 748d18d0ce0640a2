# yaml-language-server: $schema=../../raylm/schemas/train.json
# LoRA on gemma-4-E4B-it with one 24 GB GPU.
# Memory is planned, not measured: 14.9 GiB for the weights, 20.0 GiB at peak, excluding CUDA overhead.
# The weights include the frozen vision and audio towers, at their default sizes in Transformers.
#   raylm train examples/recipes/gemma4_e4b.yaml data=YOUR_FILE
# Serve the result on a 24 GB GPU (14.8 GiB of weights):
#   raylm serve runs/gemma4_e4b
model:
  path: google/gemma-4-E4B-it
data:
  train: examples/data/identity.json
  max_seq_len: 2048
run:
  output: runs/gemma4_e4b
cluster:
  use_gpu: true
training:
  method: lora
lora:
  rank: 16
  alpha: 32
