# yaml-language-server: $schema=../../raylm/schemas/train.json
# Trains the teacher for distill.yaml: SmolLM2-360M-Instruct learns to use a given word in one short sentence.
model:
  path: HuggingFaceTB/SmolLM2-360M-Instruct
data:
  train: examples/data/words_answers.json # one sentence for each word
  max_seq_len: 128
run:
  output: runs/teacher
training:
  method: lora
  num_epochs: 2
  global_batch_size: 8  # keeps this demo short
