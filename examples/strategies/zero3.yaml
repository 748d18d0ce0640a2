# yaml-language-server: $schema=../../raylm/schemas/train.json
# DeepSpeed ZeRO-3: two workers each hold half of the weights, gradients and optimizer state.
model:
  path: HuggingFaceTB/SmolLM2-135M-Instruct
data:
  train: examples/data/identity.json
  max_seq_len: 512
run:
  output: runs/zero3
training:
  method: full
  strategy: deepspeed
  num_epochs: 2
  global_batch_size: 12  # keeps this demo short
  gradient_checkpointing: true
deepspeed:
  stage: 3
cluster:
  num_workers: 2
