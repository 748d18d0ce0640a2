# yaml-language-server: $schema=../../raylm/schemas/train.json
# DPO: teaches SmolLM2-135M-Instruct to reply in one sentence, from short and long answer pairs (docs/alignment.md).
model:
  path: HuggingFaceTB/SmolLM2-135M-Instruct
objective:
  name: dpo
  beta: 0.5
  nll_weight: 1.0 # keeps answer quality from degrading
data:
  train: examples/data/brief.json
  eval: examples/data/brief_heldout.json
  max_seq_len: 512
run:
  output: runs/dpo
training:
  method: lora
  num_epochs: 1
  global_batch_size: 4 # pairs per step; keeps this demo short
  eval_interval_steps: 10
