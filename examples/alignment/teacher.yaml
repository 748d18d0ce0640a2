# yaml-language-server: $schema=../../raylm/schemas/train.json
# Teaches SmolLM2-360M-Instruct to use a given word in one short sentence: the teacher of distill.yaml.
model:
  path: HuggingFaceTB/SmolLM2-360M-Instruct
data:
  train: examples/data/words_answers.json # one sentence for each word
  max_seq_len: 128
run:
  dir: runs/teacher
training:
  method: lora
  num_epochs: 2
  global_batch_size: 4 # rows of about two sentences
optimizer:
  learning_rate: 5.0e-4
schedule:
  name: linear
