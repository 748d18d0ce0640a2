# yaml-language-server: $schema=../raylm/schemas/sweep.json
# LoRA: rank x alpha x learning rate. Twelve trials: the first six are random, the others are chosen by TPE. ASHA stops
# trials that are not among the best third at a rung.
base: examples/methods/lora.yaml
set:
  data.eval: examples/data/identity_eval.json
  training.num_epochs: 4
  training.eval_interval_steps: 4
  schedule.warmup_steps: 2
dir: runs/sweeps/lora
space:
  lora.rank: {choice: [4, 8, 16, 32]}
  lora.alpha: {choice: [8, 16, 32, 64]}
  optimizer.learning_rate: {loguniform: [5.0e-5, 2.0e-3]}
search: {name: optuna, startup_trials: 6}
scheduler: {name: asha, grace_percent: 16, reduction_factor: 3}
budget: {trials: 12}
