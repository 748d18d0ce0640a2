# yaml-language-server: $schema=../../raylm/schemas/train.json
# Full fine-tuning of Llama-3.1-8B-Instruct with DeepSpeed ZeRO-3, on two nodes with eight 80 GB GPUs each.
# Memory is planned, not measured: a peak of 57.7 GiB per GPU, excluding CUDA overhead. A checkpoint takes 90 GiB of disk.
# The model is gated, so accept its license on the Hugging Face Hub and set HF_TOKEN on both nodes.
# To submit it as a job, see docs/multi-gpu.md#scale-to-two-nodes.
model:
  path: meta-llama/Llama-3.1-8B-Instruct
data:
  train: /shared/train.jsonl  # about 50,000 examples or more
  max_seq_len: 8192
run:
  output: /shared/runs/llama3_1_8b_zero3  # both nodes write here
cluster:
  use_gpu: true
  num_workers: 16  # by default, a run that fits on one node stays there
training:
  method: full
  global_batch_size: 512  # 32 per GPU: at least 8,192 tokens if examples average 256 or more
