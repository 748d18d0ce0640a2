# yaml-language-server: $schema=../raylm/schemas/sweep.json
# LMFlow's optimizer comparison, scaled down to two CPU cores: GPT-2 on Alpaca, 71 trials of 20 steps.
# Each optimizer trains once with LMFlow's settings and twice with raylm's. docs/optimizers.md has the results.
base:
  model: {path: openai-community/gpt2}
  data:
    train: hf://tatsu-lab/alpaca
    max_rows: 1000
    eval_ratio: 0.015
    template: llama2  # to reproduce LMFlow's script
    max_seq_len: 256
    truncation: keep_start
  training: {method: full, max_steps: 20, global_batch_size: 1, precision: fp32}  # tiny, to save time
  optimizer: {weight_decay: 0}
  schedule: {name: cosine, warmup_steps: 0}
  metrics: {log_interval_steps: 1}
output: runs/sweeps/optimizers-cpu
space:
  metrics.group: {choice: [lmflow, suggested]}  # a label for the conditions below
  optimizer.name:
    choice: [rmsprop, lion, adam, adamp, adamw, adafactor, adabound, schedulefree_adamw, adan, nadam, adabelief, adamax,
             radam, adadelta, adagrad, yogi, novograd, sophia, lamb, lars, schedulefree_sgd, sgdp, sgd]
  # Twenty steps are too few for the low end of a suggested range, so adaptive optimizers get its top and a fifth of that.
  # SGD and its variants get lower rates, because the top is unstable at batch size 1.
  optimizer.learning_rate:
    - {choice: [1.0e-5], when: {metrics.group: lmflow}}
    - {choice: [6.0e-6, 3.0e-5], when: {optimizer.name: lion}}
    - {choice: [1.0e-5, 5.0e-5], when: {optimizer.name: sophia}}
    - {choice: [4.0e-5, 2.0e-4], when: {optimizer.name: adamax}}
    - {choice: [6.0e-5, 3.0e-4], when: {optimizer.name: schedulefree_adamw}}
    - {choice: [1.0e-4, 5.0e-4], when: {optimizer.name: adan}}
    - {choice: [2.0e-4, 1.0e-3], when: {optimizer.name: [adagrad, yogi, novograd, lamb]}}
    - {choice: [0.002, 0.01], when: {optimizer.name: [adafactor, sgd, sgdp]}}
    - {choice: [0.01, 0.05], when: {optimizer.name: [lars, schedulefree_sgd]}}
    - {choice: [0.2, 1.0], when: {optimizer.name: adadelta}}
    - {choice: [2.0e-5, 1.0e-4]}
  # LMFlow's script overrides these defaults.
  optimizer.options.momentum:
    - {choice: [0.0], when: {metrics.group: lmflow, optimizer.name: [sgd, sgdp, lars]}}
  optimizer.options.betas:
    - {choice: [[0.9, 0.999]], when: {metrics.group: lmflow, optimizer.name: [lion, novograd, sophia]}}
    - {choice: [[0.9, 0.999, 0.99]], when: {metrics.group: lmflow, optimizer.name: adan}}
  schedule.name:
    - {choice: [constant], when: {optimizer.name: [schedulefree_adamw, schedulefree_sgd]}}
  run.seed:
    - {choice: [0, 1, 2], when: {metrics.group: lmflow, optimizer.name: adamw}}
  training.eval_on_start:  # one trial measures the untrained model
    - {choice: [true], when: {metrics.group: lmflow, optimizer.name: adam}}
search: grid
resources: {cpus_per_worker: 1}
