# yaml-language-server: $schema=../../raylm/schemas/train.json
# ZeRO-3 with weights and optimizer state offloaded to host memory, for models that don't fit in VRAM.
# Steps are slower, because weights are copied to the GPU and updated on the CPU. Larger batches reduce this overhead.
model:
  path: HuggingFaceTB/SmolLM2-135M-Instruct
data:
  train: examples/data/identity.json
  max_seq_len: 512
run:
  output: runs/offload
training:
  method: full
  strategy: deepspeed
  num_epochs: 2
  global_batch_size: 12  # keeps this demo short
  gradient_checkpointing: true
deepspeed:
  stage: 3
  offload_optimizer: true
  offload_param: true
cluster:
  num_workers: 2
