# yaml-language-server: $schema=../../raylm/schemas/train.json
# Full fine-tuning trains every weight, so it needs the most memory: 16 bytes per parameter for fp32 weights, gradients
# and AdamW state.
model:
  path: HuggingFaceTB/SmolLM2-135M-Instruct
data:
  train: examples/data/identity.json
  max_seq_len: 512
run:
  dir: runs/full
training:
  method: full
  num_epochs: 2
  global_batch_size: 20
optimizer:
  learning_rate: 2.0e-5  # a tenth of a typical LoRA rate, because every weight is updated
  max_grad_norm: 1.0
schedule:
  name: cosine
  warmup_steps: 2
