# yaml-language-server: $schema=../../raylm/schemas/train.json
# LISA on Llama-2-7B with one 24 GB GPU, as in LMFlow's README. Planned VRAM is up to 18.8 GiB with one active block and
# 21.4 GiB with two, plus up to 35 GiB of host memory (docs/methods.md). You can check this on any machine:
#   raylm plan examples/methods/lisa_7b.yaml --memory-gib 22.5
# The download, the checkpoints and the export need up to 160 GiB of disk space.
model:
  path: meta-llama/Llama-2-7b-hf
data:
  train: examples/data/identity.json  # LMFlow trains on data/alpaca/train_conversation, which raylm reads too
  template: llama2
  max_seq_len: 1024
run:
  output: runs/lisa_7b
cluster:
  use_gpu: true
training:
  method: lisa
  precision: bf16
  num_epochs: 1
  global_batch_size: 1  # a batch that takes several micro-batches needs more VRAM, for gradient accumulation
lisa:
  num_active_layers: 1
  interval_steps: 20
optimizer:
  learning_rate: 1.0e-5  # as in LMFlow's script
schedule:
  warmup_steps: 0
