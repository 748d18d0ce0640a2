"""The scripts that a user would write without raylm: `python plain.py DTYPE FUNCTION ARGUMENT ...`.

Each imports only what it needs, and writes its results where raylm does, under the same keys.
"""

import json
import os
import sys
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from datasets import Dataset

Chat = list[dict[str, str]]

_KV_CACHE_BYTES = 2**30
"""raylm's default on a CPU. vLLM's own is most of the machine's memory."""
_MAX_LABEL_TOKENS = 24


def generate(dtype: str, model: str, file: str, max_tokens: str) -> None:
    answers = _answer(dtype, model, _read_chats(file), int(max_tokens))
    _write_rows(Path("generations.jsonl"), ({"completion": answer} for answer in answers))


def evaluate(dtype: str, base: str, tuned: str, file: str) -> None:
    chats = _read_chats(file)
    for name, model in {"base": base, "lora": tuned}.items():
        answers = _answer(dtype, model, [chat[:-1] for chat in chats], _MAX_LABEL_TOKENS)
        pairs = zip(answers, chats, strict=True)
        matches = [answer.strip().lower() == chat[-1]["content"].lower() for answer, chat in pairs]
        _write_rows(Path(f"runs/evals/{name}/labels-answers.jsonl"), ({"exact_match": match} for match in matches))
        print(f"{name}: {sum(matches) / len(matches):.1%}")


def score(dtype: str, model: str, file: str) -> None:
    """Scores one row at a time, as Transformers' pipeline does, so no time goes to padding."""
    import torch
    from transformers import AutoModelForSequenceClassification, AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(model)
    network = AutoModelForSequenceClassification.from_pretrained(model, dtype=dtype)
    with torch.inference_mode():
        inputs = (tokenizer.apply_chat_template(chat, return_tensors="pt") for chat in _read_chats(file))
        _write_rows(Path("scores.jsonl"), ({"score": network(**tokens).logits.item()} for tokens in inputs))


def chat(dtype: str, model: str, prompt: str) -> None:
    from transformers import AutoModelForCausalLM, AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(model)
    network = AutoModelForCausalLM.from_pretrained(model, dtype=dtype)
    messages = [{"role": "user", "content": prompt}]
    inputs = tokenizer.apply_chat_template(messages, add_generation_prompt=True, return_tensors="pt")
    print(tokenizer.decode(network.generate(**inputs, max_new_tokens=1, do_sample=False)[0, -1]), flush=True)


def preview(_: str, model: str, file: str) -> None:
    from transformers import AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(model)
    for ids in tokenizer.apply_chat_template(_read_chats(file)[:3], return_dict=False):
        print(len(ids), tokenizer.decode(ids))


def stats(_: str, model: str, file: str) -> None:
    import numpy as np
    from transformers import AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(model)

    def tokenize(batch: Mapping[str, list[Chat]]) -> dict[str, object]:
        ids = tokenizer.apply_chat_template(batch["messages"], return_dict=False)
        return {"input_ids": ids, "length": list(map(len, ids))}

    print(np.percentile(_load_dataset(file).map(tokenize, batched=True)["length"][:], [0, 50, 90, 100]))


def convert(_: str, file: str, target: str) -> None:
    def to_chat(row: Mapping[str, str]) -> dict[str, Chat]:
        question = f"{row['instruction']}\n{row['input']}" if row["input"] else row["instruction"]
        return {"messages": [{"role": "user", "content": question}, {"role": "assistant", "content": row["output"]}]}

    rows = _load_dataset(file)
    rows.map(to_chat, remove_columns=rows.column_names).to_json(target)


def merge(_: str, adapter: str, target: str) -> None:
    """Adds the update in fp32, as raylm does on any device, and saves the base model's type."""
    from peft import AutoPeftModelForCausalLM
    from transformers import AutoTokenizer

    merged = AutoPeftModelForCausalLM.from_pretrained(adapter, dtype="float32").merge_and_unload()
    merged.bfloat16().save_pretrained(target)
    AutoTokenizer.from_pretrained(adapter).save_pretrained(target)


def _answer(dtype: str, model: str, chats: list[Chat], max_tokens: int) -> list[str]:
    os.environ["VLLM_CPU_OMP_THREADS_BIND"] = "nobind"  # otherwise, it computes on one core fewer
    from vllm import LLM, SamplingParams

    engine = LLM(model, dtype=dtype, enforce_eager=True, kv_cache_memory_bytes=_KV_CACHE_BYTES)
    outputs = engine.chat(chats, SamplingParams(temperature=0, max_tokens=max_tokens))
    return [output.outputs[0].text for output in outputs]


def _load_dataset(file: str) -> "Dataset":
    from datasets import load_dataset

    return load_dataset("json", data_files=file, split="train")


def _read_chats(file: str) -> list[Chat]:
    return [json.loads(line)["messages"] for line in Path(file).read_text().splitlines()]


def _write_rows(file: Path, rows: Iterable[Mapping[str, object]]) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text("".join(f"{json.dumps(row)}\n" for row in rows))


if __name__ == "__main__":
    functions = {each.__name__: each for each in (generate, evaluate, score, chat, preview, stats, convert, merge)}
    functions[sys.argv[2]](sys.argv[1], *sys.argv[3:])
