"""What `raylm generate` does, with vLLM alone: `python -m benchmarks.gpu.plain_vllm MODEL FILE MAX_TOKENS ENGINE`.

ENGINE is a JSON object with engine arguments.
"""

import json
import sys
from pathlib import Path


def generate(model: str, file: str, max_tokens: str, engine: str) -> int:
    """Answers a file's prompts, and returns the number of generated tokens."""
    from vllm import LLM, SamplingParams

    chats = [[{"role": "user", "content": json.loads(line)["prompt"]}] for line in Path(file).read_text().splitlines()]
    sampling = SamplingParams(temperature=0, max_tokens=int(max_tokens))
    outputs = LLM(model, **json.loads(engine)).chat(chats, sampling, use_tqdm=False)
    return sum(len(output.outputs[0].token_ids) for output in outputs)


if __name__ == "__main__":
    print(json.dumps({"tokens": generate(*sys.argv[1:])}))
