# yaml-language-server: $schema=../../raylm/schemas/train.json
# FSDP2: two workers each hold half of the weights, gradients and optimizer state. A decoder block's weights are
# gathered just before it runs.
model:
  path: HuggingFaceTB/SmolLM2-135M-Instruct
data:
  train: examples/data/identity.json
  max_seq_len: 512
run:
  output: runs/fsdp
training:
  method: full
  strategy: fsdp
  num_epochs: 2
  global_batch_size: 12  # keeps this demo short
  gradient_checkpointing: true  # saves most activation memory, but steps take 25% to 40% longer
fsdp:
  reshard_after_forward: true  # false keeps gathered weights for the backward pass: less traffic, more memory
cluster:
  num_workers: 2
