# yaml-language-server: $schema=../../raylm/schemas/train.json
# LoRA on Qwen3.5-4B with one GPU of 16 GB.
# Memory is planned, not measured: 8.6 GiB for the weights, 11.6 GiB at the peak, without CUDA's own memory.
# The plan is for bf16. Older GPUs of this size, such as the T4, lack it and use fp16, which was not planned.
# The plan is for transformers' reference code, not for the linear-attention kernels.
#   raylm train examples/recipes/qwen3_5_4b.yaml data.train=YOUR_FILE
# Serve the result on a 16 GB GPU (8.5 GiB of weights). vLLM's default of 256 sequences needs too much memory for
# the state of linear attention.
#   raylm serve runs/qwen3_5_4b engine.max_num_seqs=32
model:
  path: Qwen/Qwen3.5-4B
data:
  train: examples/data/identity.json
  max_seq_len: 2048
run:
  dir: runs/qwen3_5_4b
cluster:
  use_gpu: true
training:
  method: lora
  gradient_checkpointing: true
lora:
  rank: 16
  alpha: 32
optimizer:
  learning_rate: 2.0e-4
schedule:
  name: cosine
  warmup_ratio: 0.05
