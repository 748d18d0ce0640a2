# yaml-language-server: $schema=../raylm/schemas/sweep.json
# Tunes DPO's beta and learning rate. Only the first trial has to compute the reference log-probabilities.
base: examples/alignment/dpo.yaml
output: runs/sweeps/dpo
space:
  objective.beta: {choice: [0.05, 0.1, 0.5]}
  optimizer.learning_rate: {choice: [3.0e-5, 1.0e-4, 3.0e-4]}
search: {name: grid}
metric: eval/accuracy
mode: max
