# yaml-language-server: $schema=../../raylm/schemas/train.json
# LoRA on Qwen3.5-4B with one 16 GB GPU.
# Memory is planned, not measured: 8.6 GiB for the weights, 11.1 GiB at peak, excluding CUDA overhead.
# The plan assumes bf16. Older 16 GB GPUs, such as the T4, use fp16 instead, which it doesn't cover.
# The plan assumes Transformers' reference code, not the linear-attention kernels.
#   raylm train examples/recipes/qwen3_5_4b.yaml data=YOUR_FILE
# Serve the result on a 16 GB GPU (8.5 GiB of weights). vLLM's default of 256 sequences needs too much memory for
# the linear-attention state.
#   raylm serve runs/qwen3_5_4b engine.max_num_seqs=32
model:
  path: Qwen/Qwen3.5-4B
data:
  train: examples/data/identity.json
  max_seq_len: 2048
run:
  output: runs/qwen3_5_4b
cluster:
  use_gpu: true
training:
  method: lora
lora:
  rank: 16
  alpha: 32
