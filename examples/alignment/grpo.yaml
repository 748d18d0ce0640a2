# yaml-language-server: $schema=../../raylm/schemas/train.json
# GRPO: rewards SmolLM2-135M-Instruct for using a given word in one short sentence (docs/online-training.md).
model:
  path: HuggingFaceTB/SmolLM2-135M-Instruct
objective:
  name: grpo
rollout:
  rewards: examples/alignment/rewards.py:short_sentence
  num_generations: 8
  max_tokens: 24
data:
  train: examples/data/words.json # prompts, and the columns that the reward function needs
  eval: examples/data/words_heldout.json
run:
  output: runs/grpo
training:
  method: lora
  max_steps: 30
