# yaml-language-server: $schema=../../raylm/schemas/train.json
# QLoRA is LoRA with the frozen decoder weights quantized to 4 bits (NF4). It needs the `quantization` extra. The run
# saves both the adapter and the merged model.
model:
  path: HuggingFaceTB/SmolLM2-135M-Instruct
data:
  train: examples/data/identity.json
  max_seq_len: 512
run:
  output: runs/qlora
training:
  method: qlora
  num_epochs: 2
  global_batch_size: 12  # keeps this demo short
lora:
  rank: 16
  alpha: 32  # the update is scaled by alpha / rank
