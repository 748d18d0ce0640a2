# yaml-language-server: $schema=../raylm/schemas/sweep.json
# LISA: number of active decoder blocks x steps until new ones are chosen. All combinations.
base: examples/methods/lisa.yaml
set:
  data.eval: examples/data/identity_eval.json
  training.num_epochs: 4
  training.eval_interval_steps: 4
dir: runs/sweeps/lisa
space:
  lisa.num_active_layers: {choice: [1, 2, 4]}
  lisa.interval_steps: {choice: [2, 5, 10]}
search: grid
