# yaml-language-server: $schema=../raylm/schemas/sweep.json
# Tunes GRPO's learning rate and the number of completions per prompt.
base: examples/alignment/grpo.yaml
output: runs/sweeps/grpo
set:
  training.eval_interval_steps: 10
space:
  optimizer.learning_rate: {choice: [3.0e-5, 1.0e-4, 3.0e-4]}
  rollout.num_generations: {choice: [8, 16]}
search: {name: grid}
metric: eval/reward
mode: max
