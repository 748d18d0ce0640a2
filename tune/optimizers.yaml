# yaml-language-server: $schema=../raylm/schemas/sweep.json
# LMFlow's optimizer comparison: GPT-2 on 10% of Alpaca, with each optimizer at its own best learning rate.
# It needs a GPU, unlike benchmarks/optimizer_table.py. To use a local model and dataset:
#   raylm sweep tune/optimizers.yaml model.path=FOLDER data.train=FILE
base:
  model: {path: openai-community/gpt2}
  data:
    train: hf://tatsu-lab/alpaca
    max_seq_len: 512
    sample: 0.1  # a random tenth of the rows, chosen by data.split_seed
    eval_ratio: 0.05
  training:
    method: full
    num_epochs: 1
    global_batch_size: 100  # fewer steps than the default, to save time
  schedule: {name: constant, warmup_steps: 10}
output: runs/sweeps/optimizers
metric: eval/loss
space:
  optimizer.name:
    choice: [rmsprop, lion, adam, adamp, adamw, adafactor, adabound, schedulefree_adamw, adan, nadam, adabelief, adamax,
             radam, adadelta, adagrad, yogi, novograd, sophia, lamb, lars, schedulefree_sgd, sgdp, sgd]
search: walk
