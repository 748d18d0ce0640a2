# yaml-language-server: $schema=../../raylm/schemas/train.json
# New rows: trains only the embedding and output rows of tokens that `raylm vocab extend` added. All other weights
# stay the same. Create the model first:
#   raylm vocab extend HuggingFaceTB/SmolLM2-135M-Instruct --special '<|act|>' --output runs/extended
model:
  path: runs/extended
data:
  train: examples/data/identity.json
  max_seq_len: 512
run:
  dir: runs/trainable_tokens
training:
  method: trainable_tokens
  num_epochs: 2
  global_batch_size: 2
optimizer:
  learning_rate: 1.0e-3  # few rows that begin as means: they can move fast
schedule:
  name: cosine
  warmup_steps: 2
