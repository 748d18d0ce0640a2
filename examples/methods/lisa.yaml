# yaml-language-server: $schema=../../raylm/schemas/train.json
# LISA trains two decoder blocks at a time, plus the embeddings, final norm and output layer. The frozen blocks need no
# memory for gradients or optimizer state.
model:
  path: HuggingFaceTB/SmolLM2-135M-Instruct
data:
  train: examples/data/identity.json
  max_seq_len: 512
run:
  output: runs/lisa
training:
  method: lisa
  num_epochs: 2
  global_batch_size: 12  # keeps this demo short
lisa:
  num_active_layers: 2
  interval_steps: 5  # so that this short demo switches a few times
