# yaml-language-server: $schema=../raylm/schemas/sweep.json
# Tunes LoRA's rank and learning rate in twelve trials: the defaults, five random points, then six chosen by TPE. At each
# rung, ASHA stops trials outside the top third. Alpha stays fixed, since it has much the same effect as the rate.
base: examples/methods/lora.yaml
set:
  data.eval: examples/data/identity_eval.json
  training.num_epochs: 1
  training.global_batch_size: 8
  training.eval_interval_steps: 4
  schedule.warmup_steps: 2
output: runs/sweeps/lora
space:
  lora.rank: {choice: [4, 8, 16, 32]}
  optimizer.learning_rate: suggested  # centered on the default
search: {name: optuna, startup_trials: 6}
scheduler: {name: asha, grace_percent: 20, reduction_factor: 3}
budget: {trials: 12}
