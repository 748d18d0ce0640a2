# yaml-language-server: $schema=../../raylm/schemas/train.json
# DDP: two workers each hold the whole model and process half of every batch. This is the fastest strategy when the
# model fits on one GPU.
model:
  path: HuggingFaceTB/SmolLM2-135M-Instruct
data:
  train: examples/data/identity.json
  max_seq_len: 512
run:
  output: runs/ddp
training:
  method: full
  strategy: ddp
  num_epochs: 2
  global_batch_size: 12  # across all workers; keeps this demo short
cluster:
  num_workers: 2
