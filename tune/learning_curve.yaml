# yaml-language-server: $schema=../raylm/schemas/sweep.json
# Would more data help? Trains on a quarter, half and all of the data, with three seeds each. See
# docs/sweeps.md#learning-curves for how to read the results.
base: examples/methods/lora.yaml
set:
  # This replaces the base's validation set, so pass your own data.eval on the command line.
  data.eval: examples/data/identity_eval.json
  data.eval_ratio: null
  training.early_stopping_patience: null
output: runs/sweeps/learning_curve
space:
  data.train_ratio: {choice: [0.25, 0.5, 1.0]}
  run.seed: {choice: [0, 1, 2]}
search: grid
scheduler: none  # ASHA would stop the trials with less data early
