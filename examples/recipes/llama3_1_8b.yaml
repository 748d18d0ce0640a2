# yaml-language-server: $schema=../../raylm/schemas/train.json
# LoRA on Llama-3.1-8B-Instruct with one 24 GB GPU.
# Memory is planned, not measured: 15.1 GiB for the weights, 17.4 GiB at peak, excluding CUDA overhead.
# The model is gated, so accept its license on the Hugging Face Hub and run `hf auth login` first.
#   raylm train examples/recipes/llama3_1_8b.yaml data=YOUR_FILE
# Serve the result on a 24 GB GPU (15.0 GiB of weights):
#   raylm serve runs/llama3_1_8b
model:
  path: meta-llama/Llama-3.1-8B-Instruct
data:
  train: examples/data/identity.json
  max_seq_len: 2048
run:
  output: runs/llama3_1_8b
cluster:
  use_gpu: true
training:
  method: lora
lora:
  rank: 16
  alpha: 32
