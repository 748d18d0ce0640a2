# yaml-language-server: $schema=../raylm/schemas/tasks.json
# Two tasks for `raylm evaluate MODEL tasks=examples/tasks.yaml`. The quickstart uses them.
tasks:
  identity:
    data: data/identity_heldout.json
    prompt: "{{ question }}"
    choices: "['I am Rayla, made by Raylm.', 'I am SmolLM, made by Hugging Face.']"
    chat: true
    completion: "{{ choice }}"
  knowledge:
    data: data/knowledge.jsonl
    prompt: "Question: {{ question }}\nAnswer:"
    choices: "[right] + wrong"
