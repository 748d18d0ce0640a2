# LMFlow's templates (src/lmflow/utils/conversation_template), qwen3 from Qwen/Qwen3-8B, and raylm's own `plain`.
# presets.py describes the keys. Stored runs name these presets, so a change to one needs a new name.
# Intended differences from LMFlow: the header of an assistant turn carries no loss, turns with one tool call end in the same way as
# those with two, and an unsupported system prompt or tool is an error instead of a warning.

chatglm3:
  start: "[gMASK]<sop>"  # the second token's name after examples/convert_legacy_model.py
  system: "<|system|>\n {content}"
  user: "<|user|>\n {content}"
  header: "<|assistant|>\n "

chatml:
  system: "<|im_start|>system\n{content}<|im_end|>\n"
  user: "<|im_start|>user\n{content}<|im_end|>\n"
  header: "<|im_start|>assistant\n"
  end: "<|im_end|>"
  after: "\n"

deepseek:
  start: "{bos}"
  system: "{content}\n\n"
  user: "User: {content}\n\n"
  header: "Assistant: "
  end: "{eos}"

deepseek_v2: {base: deepseek}

deepseek_v3:
  start: "{bos}"
  system: "{content}"
  user: "<｜User｜>{content}"
  header: "<｜Assistant｜>"
  header_after_result: ""
  end: "<｜end▁of▁sentence｜>"
  calls:
    before: "<｜tool▁calls▁begin｜>"
    each: "<｜tool▁call▁begin｜>function<｜tool▁sep｜>{name}\n```json\n{arguments}\n```<｜tool▁call▁end｜>"
    between: "\n"
    after: "<｜tool▁calls▁end｜>"
  results:
    before: "<｜tool▁outputs▁begin｜>"
    each: "<｜tool▁output▁begin｜>{content}<｜tool▁output▁end｜>"
    between: "\n"
    after: "<｜tool▁outputs▁end｜>"

deepseek_r1:
  base: deepseek_v3
  reasoning: dropped
  results:
    before: "<｜tool▁outputs▁begin｜>"
    each: "<｜tool▁output▁begin｜>{content}<｜tool▁output▁end｜>"
    after: "<｜tool▁outputs▁end｜>"

deepseek_r1_distill: {base: deepseek_v3, reasoning: dropped}

disable: {user: "{bos}{content}", header: "", end: "{eos}"}

empty: {base: disable}

empty_no_special_tokens: {user: "{content}", header: ""}

gemma:
  start: "{bos}"
  system: "{content}"
  user: "<start_of_turn>user\n{content}<end_of_turn>\n"
  header: "<start_of_turn>model\n"
  end: "<end_of_turn>"
  after: "\n"

gemma3: {base: gemma, system: "{content}\n\n", system_in_user: true, strip: true, alternate: true}

hymba:
  system: "<extra_id_0>System{content}\n\n"
  always_system: true
  user: "<extra_id_1>User\n{content}\n"
  header: "<extra_id_1>Assistant\n"
  after: "\n"
  last_end: "{eos}"
  last_after: ""
  tools: {each: "\n<tool> {tool} </tool>"}
  calls: {each: '{"name": "{name}", "arguments": {arguments}}', between: "\n", after_content: "\n"}
  results: {each: "<extra_id_1>Tool\n{content}\n"}

internlm2: {base: chatml, start: "{bos}"}

llama2:
  system: "<<SYS>>\n{content}\n<</SYS>>\n\n"
  system_in_user: true
  user: "{bos}[INST] {content} [/INST]"
  header: ""
  end: "{eos}"

llama3:
  start: "{bos}"
  system: "<|start_header_id|>system<|end_header_id|>\n\n{content}<|eot_id|>"
  user: "<|start_header_id|>user<|end_header_id|>\n\n{content}<|eot_id|>"
  header: "<|start_header_id|>assistant<|end_header_id|>\n\n"
  end: "<|eot_id|>"

llama3_for_tool:
  base: llama3
  tools: {each: "{tool}", between: ","}
  calls: {each: '{"name": "{name}", "arguments": {arguments}}', between: "\n", after_content: "\n"}
  results: {each: "<|start_header_id|>tool<|end_header_id|>\n\n{content}<|eot_id|>"}

phi3:
  start: "{bos}"
  system: "<|system|>\n{content}<|end|>\n"
  user: "<|user|>\n{content}<|end|>\n"
  header: "<|assistant|>\n"
  end: "<|end|>"
  after: "\n"
  last_after: "\n{eos}"

# After a space, a model would have to start each answer with one, since tokenizers join it to the next word.
plain: {base: deepseek, header: "Assistant:\n"}

qwen2: {base: chatml}

qwen2_5:
  base: chatml
  default_system: You are Qwen, created by Alibaba Cloud. You are a helpful assistant.
  tools:
    after_system: "\n\n"
    before: "# Tools\n\nYou may call one or more functions to assist with the user query.\n\n\
      You are provided with function signatures within <tools></tools> XML tags:\n<tools>"
    each: "\n{tool}"
    after: "\n</tools>\n\nFor each function call, return a json object with function name and arguments within \
      <tool_call></tool_call> XML tags:\n<tool_call>\n\
      {\"name\": <function-name>, \"arguments\": <args-json-object>}\n</tool_call>"
  calls:
    each: "<tool_call>\n{\"name\": \"{name}\", \"arguments\": {arguments}}\n</tool_call>"
    between: "\n"
    after_content: "\n"
  results:
    before: "<|im_start|>user"
    each: "\n<tool_response>\n{content}\n</tool_response>"
    after: "<|im_end|>\n"

qwen2_5_1m: {base: qwen2_5, default_system: You are a helpful assistant.}

qwen2_5_math:
  base: qwen2_5
  default_system: 'Please reason step by step, and put your final answer within \boxed{}.'

qwen2_for_tool:
  base: chatml
  tools: {each: "{tool}", between: ","}
  calls: {each: '{"name": "{name}", "arguments": {arguments}}', between: "\n", after_content: "\n"}
  results: {each: "<|im_start|>tool\n{content}<|im_end|>\n"}

qwen3: {base: qwen2_5, default_system: "", reasoning: last_turn}

qwen_qwq:
  base: qwen2_5
  default_system: You are a helpful and harmless assistant. You are Qwen developed by Alibaba. You should think step-by-step.

yi: {base: chatml}

yi1_5: {base: chatml, system: "{content}"}

zephyr:
  system: "<|system|>\n{content}{eos}\n"
  user: "<|user|>\n{content}{eos}\n"
  header: "<|assistant|>\n"
  end: "{eos}"
  after: "\n"
  last_after: ""
