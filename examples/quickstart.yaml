# yaml-language-server: $schema=../raylm/schemas/train.json
# Gives SmolLM2-135M-Instruct a new identity in one epoch over 128 short conversations.
model:
  path: HuggingFaceTB/SmolLM2-135M-Instruct
data:
  train: examples/data/identity.json
  max_seq_len: 512
run:
  dir: runs/quickstart
  overwrite: true
training:
  num_epochs: 1
  global_batch_size: 1
optimizer:
  learning_rate: 1.0e-4
schedule:
  name: linear
  warmup_steps: 2
