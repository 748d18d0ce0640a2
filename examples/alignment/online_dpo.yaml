# yaml-language-server: $schema=../../raylm/schemas/train.json
# Iterative DPO: generates completions, then trains on each prompt's best and worst (docs/online-training.md).
model:
  path: HuggingFaceTB/SmolLM2-135M-Instruct
objective:
  name: online_dpo
rollout:
  rewards: examples/alignment/rewards.py:short_sentence
  num_generations: 8
  max_tokens: 24
  steps_per_generation: 6 # generate 6 steps' worth of completions at a time
data:
  train: examples/data/words.json
  eval: examples/data/words_heldout.json
run:
  output: runs/online_dpo
training:
  method: lora
  num_epochs: 2
  max_steps: 18
  eval_interval_steps: 6
