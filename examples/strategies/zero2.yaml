# yaml-language-server: $schema=../../raylm/schemas/train.json
# DeepSpeed ZeRO-2: two workers each hold all the weights, but only half of the gradients and optimizer state.
model:
  path: HuggingFaceTB/SmolLM2-135M-Instruct
data:
  train: examples/data/identity.json
  max_seq_len: 512
run:
  output: runs/zero2
training:
  method: full
  strategy: deepspeed
  num_epochs: 2
  global_batch_size: 12  # keeps this demo short
deepspeed:
  stage: 2
cluster:
  num_workers: 2
