# yaml-language-server: $schema=../../raylm/schemas/train.json
# SmolLM2-135M-Instruct learns a skill from a larger model (docs/distillation.md): it generates completions, and the teacher
# corrects each token. First, run: raylm train examples/alignment/teacher.yaml
model:
  path: HuggingFaceTB/SmolLM2-135M-Instruct
objective:
  name: online_distill
  teacher: runs/teacher
rollout:
  rewards: examples/alignment/rewards.py:short_sentence # reported, but not trained on
  num_generations: 4
  max_tokens: 24
data:
  train: examples/data/words.json
  eval: examples/data/words_heldout.json
run:
  output: runs/distill
training:
  method: lora
  max_steps: 5
  global_batch_size: 4 # prompts per step; keeps this demo short
optimizer:
  options: { betas: [0.9, 0.99] }
