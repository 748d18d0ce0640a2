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
  max_seq_len: 512
run:
  output: runs/grpo
training:
  method: lora
  num_epochs: 3
  max_steps: 30
optimizer:
  options: { betas: [0.9, 0.99] }
schedule:
  name: constant
