# yaml-language-server: $schema=../../raylm/schemas/train.json
# Full fine-tuning trains every weight, so it needs the most memory: 16 bytes per parameter for fp32 weights, gradients
# and AdamW state.
model:
  path: HuggingFaceTB/SmolLM2-135M-Instruct
data:
  train: examples/data/identity.json
  max_seq_len: 512
run:
  output: runs/full
training:
  method: full
  num_epochs: 2
  global_batch_size: 12  # keeps this demo short
