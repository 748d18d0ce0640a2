"""An ordinary program that calls a model. examples/alignment/agent.yaml trains that model without changing this code.

To run it against any other server: OPENAI_BASE_URL=http://localhost:8000/v1 OPENAI_API_KEY=… python agent.py
"""

import re
from typing import Any

from openai import OpenAI


def solve(row: dict[str, Any]) -> float:
    """Asks for a sentence and gives feedback. Returns 1 if the first try is right, or 0.5 if the second is."""
    client = OpenAI()
    messages = [{"role": "user", "content": row["prompt"]}]
    for reward in (1.0, 0.5):
        response = client.chat.completions.create(model="any", messages=messages)  # type: ignore[arg-type]
        text = response.choices[0].message.content or ""
        problem = find_problem(text.strip(), row["word"])
        if not problem:
            return reward
        messages += [{"role": "assistant", "content": text}, {"role": "user", "content": problem}]
    return 0.0


def find_problem(text: str, word: str) -> str:
    """Returns what's wrong with a sentence, or an empty string if it's fine."""
    if not re.search(rf"\b{re.escape(word)}", text, re.IGNORECASE):
        return f'The word "{word}" is missing. Write only the sentence.'
    if len(text.split()) > 10 or len(re.findall(r"[.!?]", text)) != 1:
        return "Write one sentence of at most ten words."
    return ""


if __name__ == "__main__":
    print(solve({"prompt": 'Use the word "river" in one sentence of at most ten words.', "word": "river"}))
