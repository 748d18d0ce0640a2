# yaml-language-server: $schema=../../raylm/schemas/train.json
# Trains a vision-language model to answer questions about images. Run `python examples/vision/tiny.py` first to create
# a tiny model and dataset. For a real model, such as HuggingFaceTB/SmolVLM-256M-Instruct, set model.path, use your own
# data, and remove the learning rate and batch size.
model:
  path: runs/vision/model
data:
  train: runs/vision/questions-0.jsonl
  eval: runs/vision/questions-1.jsonl
  max_seq_len: 256
run:
  output: runs/vision/sft
training:
  method: full
  num_epochs: 6
  global_batch_size: 26  # keeps this demo short
  eval_interval_steps: 100
  vision_tower: true  # this tower starts out random; leave a pretrained tower frozen
optimizer:
  learning_rate: 3.0e-3  # saves time, since this model starts from random weights
schedule:
  name: cosine
  warmup_steps: 20
