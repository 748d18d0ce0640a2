# yaml-language-server: $schema=../raylm/schemas/train.json
# A few LoRA steps that take about a minute. Use it to try out raylm, or as a smoke test for a cluster.
model:
  path: HuggingFaceTB/SmolLM2-135M-Instruct
data:
  train: examples/data/identity.json
  max_seq_len: 256
run:
  output: runs/tiny
training:
  method: lora
  global_batch_size: 5  # keeps this demo short
  max_steps: 4
lora:
  rank: 8
