# yaml-language-server: $schema=../../raylm/schemas/train.json
# Trains only the input and output embeddings of tokens added by `raylm vocab extend`. Everything else stays frozen.
# Create the model first:
#   raylm vocab extend HuggingFaceTB/SmolLM2-135M-Instruct --special '<|act|>' --output runs/extended
model:
  path: runs/extended
data:
  train: examples/data/identity.json
  max_seq_len: 512
run:
  output: runs/trainable_tokens
training:
  method: trainable_tokens
  num_epochs: 2
  global_batch_size: 12  # keeps this demo short
