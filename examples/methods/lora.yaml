# yaml-language-server: $schema=../../raylm/schemas/train.json
# LoRA trains rank-16 adapters on all linear layers. The base weights are frozen, so gradients and optimizer state take
# little memory. The run saves both the adapter and the merged model.
model:
  path: HuggingFaceTB/SmolLM2-135M-Instruct
data:
  train: examples/data/identity.json
  max_seq_len: 512
run:
  output: runs/lora
training:
  method: lora
  num_epochs: 2
  global_batch_size: 12  # keeps this demo short
lora:
  rank: 16
  alpha: 32  # the update is scaled by alpha / rank
  dropout: 0.05
