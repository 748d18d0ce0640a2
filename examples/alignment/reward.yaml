# yaml-language-server: $schema=../../raylm/schemas/train.json
# Trains a reward model that prefers one-sentence answers (docs/alignment.md).
model:
  path: HuggingFaceTB/SmolLM2-135M-Instruct
objective:
  name: reward
data:
  train: examples/data/brief.json
  eval: examples/data/brief_heldout.json
  max_seq_len: 512
run:
  output: runs/reward
training:
  method: lora
  num_epochs: 1
  global_batch_size: 4 # pairs per step; keeps this demo short
  eval_interval_steps: 10
