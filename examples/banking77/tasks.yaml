# yaml-language-server: $schema=../../raylm/schemas/tasks.json
# Exact match: the model's whole reply must be the intent's name.
tasks:
  intent:
    data: test.jsonl
    prompt: "{{ text }}"
    answer: category
    chat: true
    max_tokens: 20
