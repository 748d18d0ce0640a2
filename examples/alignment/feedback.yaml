# yaml-language-server: $schema=../../raylm/schemas/train.json
# SmolLM2-135M-Instruct learns from the users of a server, who have rated and corrected its completions (docs/feedback.md).
# First, run: raylm serve HuggingFaceTB/SmolLM2-135M-Instruct record=traffic
model:
  path: HuggingFaceTB/SmolLM2-135M-Instruct
data:
  train: traffic
  max_seq_len: 512
  packing: false # each row is one sequence, so global_batch_size counts completions
run:
  dir: runs/feedback
training:
  method: lora
  num_epochs: 3
  global_batch_size: 4
  micro_batch_size: 4
optimizer:
  learning_rate: 4.0e-4
schedule:
  name: linear
  warmup_steps: 2
