# yaml-language-server: $schema=../../raylm/schemas/train.json
# Trains a model to call the tool in calculator.py (docs/online-training.md). Each prompt starts with two worked
# examples, so the model already uses the tool in about half of its early rollouts.
model:
  path: HuggingFaceTB/SmolLM2-135M-Instruct
objective:
  name: grpo
rollout:
  environment: examples/alignment/calculator.py:Calculator
  num_generations: 8
  max_tokens: 48
  max_turns: 3
data:
  train: examples/data/arithmetic.json
  eval: examples/data/arithmetic_heldout.json
  template: qwen3 # the model's own template doesn't support tools
  max_seq_len: 640
run:
  output: runs/tools
training:
  method: lora
  num_epochs: 2
  max_steps: 10
  global_batch_size: 4 # prompts per step; keeps this demo short
