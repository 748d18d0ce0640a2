# yaml-language-server: $schema=../raylm/schemas/sweep.json
# A grid search over how many decoder blocks LISA trains at once and how often it switches them.
base: examples/methods/lisa.yaml
set:
  data.eval: examples/data/identity_eval.json
  training.num_epochs: 4
  training.eval_interval_steps: 4
output: runs/sweeps/lisa
space:
  lisa.num_active_layers: {choice: [1, 2, 4]}
  lisa.interval_steps: {choice: [2, 5, 10]}
search: grid
