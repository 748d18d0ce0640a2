# yaml-language-server: $schema=../../raylm/schemas/train.json
# GRPO with LoRA on Qwen2.5-1.5B-Instruct and GSM8K's math problems, with one 24 GB GPU.
# Memory is planned, not measured: 2.9 GiB for the weights, 14.1 GiB at peak, including vLLM's share of the GPU.
#   raylm train examples/recipes/gsm8k_grpo.yaml
# Serve the result on a 24 GB GPU (2.9 GiB of weights).
#   raylm serve runs/gsm8k_grpo
model:
  path: Qwen/Qwen2.5-1.5B-Instruct
objective:
  name: grpo
rollout:
  rewards:
    - examples/recipes/gsm8k_rewards.py:correct_answer
    - {path: "examples/recipes/gsm8k_rewards.py:boxed_number", weight: 0.1}
data:
  train: {path: hf://openai/gsm8k, config: main, split: train}
  eval: {path: hf://openai/gsm8k, config: main, split: "test[:20%]"}
  system: Solve the problem step by step, and put the final number in \boxed{}.
  max_seq_len: 2048
run:
  output: runs/gsm8k_grpo
cluster:
  use_gpu: true
training:
  method: lora
