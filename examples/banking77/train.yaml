# yaml-language-server: $schema=../../raylm/schemas/train.json
# Teaches SmolLM2 to name the intent of a bank customer's question. Run it from this folder (docs/banking77.md).
model:
  path: HuggingFaceTB/SmolLM2-135M-Instruct
data:
  train:
    path: train.jsonl
    columns: {prompt: text, response: category}
  system: Name the intent.
run:
  output: runs/lora
