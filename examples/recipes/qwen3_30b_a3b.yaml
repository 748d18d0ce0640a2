# yaml-language-server: $schema=../../raylm/schemas/train.json
# QLoRA on Qwen3-30B-A3B with one 24 GB GPU.
# Memory is planned, not measured: 16.0 GiB for the weights, 17.8 GiB at peak, excluding CUDA overhead.
# Needs the `quantization` extra. The experts are stored in 4 bits, and the adapters train attention.
# Loading the experts needs 54 GiB of host memory, or that much disk space in output. The plan doesn't count this.
#   raylm train examples/recipes/qwen3_30b_a3b.yaml data=YOUR_FILE
# Serve the result on a 24 GB GPU (15.6 GiB of weights), as an adapter on Qwen's 4-bit model. Clients request the
# model `adapter`. Without lora_target_modules, vLLM reserves 3 GiB for adapters on the experts. With expert_rank,
# serve runs/qwen3_30b_a3b instead, which needs an 80 GB GPU.
#   raylm serve Qwen/Qwen3-30B-A3B-GPTQ-Int4 --adapter runs/qwen3_30b_a3b/adapter \
#     'engine.lora_target_modules=[qkv_proj, o_proj]'
model:
  path: Qwen/Qwen3-30B-A3B
data:
  train: examples/data/identity.json
  max_seq_len: 2048
run:
  output: runs/qwen3_30b_a3b
cluster:
  use_gpu: true
training:
  method: qlora
lora:
  rank: 16
  alpha: 32
  # expert_rank: auto  # also trains the experts, but needs more memory (docs/models.md)
