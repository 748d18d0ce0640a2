# yaml-language-server: $schema=../../raylm/schemas/train.json
# Trains the model behind agent.py, an ordinary program built on the openai package (docs/online-training.md).
model:
  path: HuggingFaceTB/SmolLM2-135M-Instruct
objective:
  name: grpo
rollout:
  agent: examples/alignment/agent.py:solve
  num_generations: 8
  max_tokens: 24
data:
  train: examples/data/words.json
  max_seq_len: 512
run:
  output: runs/agent
training:
  method: lora
  num_epochs: 4
  max_steps: 20
