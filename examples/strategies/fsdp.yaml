# yaml-language-server: $schema=../../raylm/schemas/train.json
# FSDP: each of the two workers has half of the weights, gradients and optimizer state. The weights of a decoder block
# are gathered when it is computed.
model:
  path: HuggingFaceTB/SmolLM2-135M-Instruct
data:
  train: examples/data/identity.json
  max_seq_len: 512
run:
  dir: runs/fsdp
training:
  method: full
  strategy: fsdp
  num_epochs: 2
  global_batch_size: 2
  gradient_checkpointing: true  # a third more time, a fraction of the activations
fsdp:
  reshard_after_forward: true  # false: gathered weights stay until the backward pass; less traffic, more memory
cluster:
  num_workers: 2
optimizer:
  learning_rate: 2.0e-5
schedule:
  name: cosine
  warmup_steps: 2
