# yaml-language-server: $schema=../../raylm/schemas/train.json
# QLoRA on Qwen3.5-27B with one 32 GB GPU.
# Memory is planned, not measured: 17.7 GiB for the weights, 23.2 GiB at peak, excluding CUDA overhead.
# Needs the `quantization` extra. The plan assumes Transformers' reference code, not the linear-attention kernels.
#   raylm train examples/recipes/qwen3_5_27b.yaml data=YOUR_FILE
# Serve the result on a 32 GB GPU (17.3 GiB of weights). The export is 51 GiB, so quantize it first.
# vLLM's default of 256 sequences needs too much memory for the linear-attention state.
#   raylm data convert YOUR_FILE rows.jsonl
#   uv run jobs/quantize.py runs/qwen3_5_27b/export runs/qwen3_5_27b-int4 --data rows.jsonl
#   raylm serve runs/qwen3_5_27b-int4 engine.max_num_seqs=32
model:
  path: Qwen/Qwen3.5-27B
data:
  train: examples/data/identity.json
  max_seq_len: 2048
run:
  output: runs/qwen3_5_27b
cluster:
  use_gpu: true
training:
  method: qlora
lora:
  rank: 16
  alpha: 32
