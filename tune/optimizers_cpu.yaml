# yaml-language-server: $schema=../raylm/schemas/sweep.json
# tune/optimizers.yaml for two CPU cores: SmolLM2-135M-Instruct, 128 conversations, 8 steps, 2 learning rates per optimizer.
base: examples/methods/full.yaml
set:
  data.eval: examples/data/identity_eval.json
  data.max_seq_len: 256
  training.num_epochs: 4
  training.max_steps: 8
  training.eval_interval_steps: 8
  schedule.name: constant
dir: runs/sweeps/optimizers-cpu
space:
  optimizer.name:
    choice: [rmsprop, lion, adam, adamp, adamw, adafactor, adabound, schedulefree_adamw, adan, nadam, adabelief, adamax,
             radam, adadelta, adagrad, yogi, novograd, sophia, lamb, lars, schedulefree_sgd, sgdp, sgd]
  optimizer.learning_rate: {suggested: true, points: 2}
search: grid
max_concurrent_trials: 1
resources: {cpus_per_worker: 2}
