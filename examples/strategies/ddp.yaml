# yaml-language-server: $schema=../../raylm/schemas/train.json
# DDP: each of the two workers has the full model and processes half of each global batch. This is the fastest
# strategy if the model fits on one GPU.
model:
  path: HuggingFaceTB/SmolLM2-135M-Instruct
data:
  train: examples/data/identity.json
  max_seq_len: 512
run:
  dir: runs/ddp
training:
  method: full
  strategy: ddp
  num_epochs: 2
  global_batch_size: 2  # of all workers: the loss curve does not depend on their number
cluster:
  num_workers: 2
optimizer:
  learning_rate: 2.0e-5
schedule:
  name: cosine
  warmup_steps: 2
