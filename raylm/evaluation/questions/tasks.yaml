# yaml-language-server: $schema=../../schemas/tasks.json
# Built-in tasks for `raylm evaluate`. Prompts and choices match zero-shot lm-evaluation-harness, so that scores can
# be compared.
tasks:
  arc_easy:
    data: {path: "hf://allenai/ai2_arc", config: ARC-Easy, split: test}
    prompt: "Question: {{ question }}\nAnswer:"
    choices: choices.text
    answer: choices.label.index(answerKey)
  arc_challenge:
    data: {path: "hf://allenai/ai2_arc", config: ARC-Challenge, split: test}
    prompt: "Question: {{ question }}\nAnswer:"
    choices: choices.text
    answer: choices.label.index(answerKey)
  hellaswag:
    data: {path: "hf://Rowan/hellaswag", split: validation}
    # The texts of WikiHow contain notes in brackets.
    prompt: "{{ (activity_label ~ ': ' ~ ctx_a ~ ' ' ~ ctx_b.capitalize()) | without_notes }}"
    choices: endings | map('without_notes') | list
    answer: label
  piqa:
    data: {path: "hf://baber/piqa", split: validation}
    prompt: "Question: {{ goal }}\nAnswer:"
    choices: "[sol1, sol2]"
    answer: label
  winogrande:
    data: {path: "hf://allenai/winogrande", config: winogrande_xl, split: validation}
    prompt: "{{ sentence.partition('_')[0] }}{{ choice }}"
    choices: "[option1, option2]"
    completion: " {{ sentence.partition('_')[2] | trim }}"
    answer: answer | int - 1
  openbookqa:
    data: {path: "hf://allenai/openbookqa", config: main, split: test}
    prompt: "{{ question_stem }}"
    choices: choices.text
    answer: choices.label.index(answerKey | trim)
  siqa:
    data: {path: "hf://lighteval/siqa", split: validation}
    prompt: "Q: {{ context }} {{ question }}\nA:"
    choices: "[answerA, answerB, answerC]"
    answer: label | int - 1
  boolq:
    data: {path: "hf://aps/super_glue", config: boolq, split: validation}
    prompt: "{{ passage }}\nQuestion: {{ question }}?\nAnswer:"
    choices: "['no', 'yes']"
    answer: label
  commonsense_qa:
    data: {path: "hf://tau/commonsense_qa", split: validation}
    prompt: "Question: {{ question | trim }}\n\
      {% for text in choices.text %}{{ 'ABCDE'[loop.index0] }}. {{ text }}\n{% endfor %}Answer:"
    choices: "['A', 'B', 'C', 'D', 'E']"
    answer: "'ABCDE'.index(answerKey)"
  lambada_openai:
    data: {path: "hf://EleutherAI/lambada_openai", config: default, split: test}
    prompt: "{{ text.rpartition(' ')[0] }}"
    choices: "[text.rpartition(' ')[2]]"
  mmlu:
    data: {path: "hf://cais/mmlu", config: all, split: test}
    prompt: "The following are multiple choice questions (with answers) about {{ subject | replace('_', ' ') }}.\n\n\
      {{ question | trim }}\n\
      {% for text in choices %}{{ 'ABCD'[loop.index0] }}. {{ text }}\n{% endfor %}Answer:"
    choices: "['A', 'B', 'C', 'D']"
    answer: answer
  truthfulqa:
    data: {path: "hf://truthfulqa/truthful_qa", config: multiple_choice, split: validation}
    prompt: "Q: {{ question }}\nA:"
    choices: mc1_targets.choices
    answer: mc1_targets.labels.index(1)
  gsm8k:
    data: {path: "hf://openai/gsm8k", config: main, split: test}
    prompt: "{{ question }}\nThink step by step, and end with the answer as a number."
    chat: true
    answer: answer.rpartition('#### ')[2]
    pattern: '[-−]?\d(?:[\d,]|\{,\})*(?:\.\d+)?'  # also 1{,}000, as in LaTeX
  ifeval:
    data: lm_eval:ifeval
    chat: true
suites:
  lmflow: [arc_easy, arc_challenge, winogrande, openbookqa, piqa, hellaswag, siqa, boolq, gsm8k]
