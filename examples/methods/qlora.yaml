# yaml-language-server: $schema=../../raylm/schemas/train.json
# QLoRA: like LoRA, with the frozen weights of the decoder blocks in 4 bits (NF4). Needs the extra
# `quantization`. The run writes an adapter folder and the merged model.
model:
  path: HuggingFaceTB/SmolLM2-135M-Instruct
data:
  train: examples/data/identity.json
  max_seq_len: 512
run:
  dir: runs/qlora
training:
  method: qlora
  num_epochs: 2
  global_batch_size: 2
lora:
  rank: 16
  alpha: 32  # the update is scaled by alpha / rank
optimizer:
  learning_rate: 2.0e-4
schedule:
  name: cosine
  warmup_steps: 2
