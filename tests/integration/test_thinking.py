"""A model whose prompt opens its thinking with an unknown control token, in online training with vLLM."""

import itertools
import json
from pathlib import Path
from typing import Any

import pytest
import torch
from pyarrow import feather
from transformers import AutoModelForCausalLM

from tests.support import in_process
from tests.support.settings import PLAIN_FULL
from tests.support.tiny_model import build_tiny_model, build_tokenizer

pytestmark = pytest.mark.usefixtures("ray_cluster")

TEMPLATE = (
    """{% if tools %}Call with <tool_call>{"name": …, "arguments": …}</tool_call>{% endif %}"""
    "{% for m in messages %}<|im_start|>{{ m.role }}\n"
    "{% if m.role == 'assistant' %}<|muse|>{{ m.reasoning }}<|say|>{% endif %}{{ m.content }}<|im_end|>{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n<|muse|>{% endif %}"
)
CALL = '<tool_call>{"name": "look", "arguments": {"x": 1}}</tool_call>'
FULL = "<|muse|>5<|say|>4"
PROGRAMS = """
import json, pathlib, uuid
from openai import OpenAI

def note(name, value):
    file = pathlib.Path(__file__).with_name(uuid.uuid4().hex)  # several processes write at once
    file.write_text(json.dumps(value))
    file.replace(file.with_name(f"{name}.json"))

def reward(completions):
    note("reward", completions[0])
    return list(range(len(completions)))

def agent(row):
    client, messages = OpenAI(), [{"role": "user", "content": row["prompt"]}]
    tools = [{"type": "function", "function": {"name": "look", "parameters": {"type": "object"}}}]
    whole = client.chat.completions.create(model="m", messages=messages, tools=tools).choices[0].message
    messages += [{"role": "assistant", "content": whole.content}, {"role": "user", "content": "again"}]
    stream = client.chat.completions.create(model="m", messages=messages, tools=tools, stream=True)
    parts = [part.choices[0].delta.model_dump() for part in stream if part.choices]
    seen = {}
    for name, received in {"whole": [whole.model_dump()], "stream": parts}.items():
        seen[name] = ["".join(part.get(key) or "" for part in received) for key in ("reasoning", "content")]
        calls = [call["function"] for part in received for call in part["tool_calls"] or ()]
        seen[name] += ["".join(call[key] or "" for call in calls) for key in ("name", "arguments")]
    note("program", seen)
"""


def build_model(folder: Path) -> str:
    """Saves a model that always writes `5<|say|>4` and a tool call. Each token determines the next one."""
    tokenizer = build_tokenizer()
    tokenizer.add_special_tokens({"additional_special_tokens": ["<|muse|>", "<|say|>"]})
    tokenizer.add_tokens([CALL])
    tokenizer.chat_template = TEMPLATE
    build_tiny_model(folder, hidden_size=128, vocab_size=len(tokenizer), tie_word_embeddings=False)
    model = AutoModelForCausalLM.from_pretrained(folder)
    chain = tokenizer.convert_tokens_to_ids(["<|muse|>", "5", "<|say|>", "4", CALL, "<|im_end|>"])
    with torch.no_grad():
        for layer in model.model.layers:
            layer.self_attn.o_proj.weight.mul_(1e-3)
            layer.mlp.down_proj.weight.mul_(1e-3)
        model.lm_head.weight.zero_()
        for dimension, (token, following) in enumerate(itertools.pairwise(chain)):
            model.model.embed_tokens.weight[token] = torch.eye(128)[dimension]
            model.lm_head.weight[following, dimension] = 3.0
    model.save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    (folder.parent / "programs.py").write_text(PROGRAMS)
    return str(folder)


def noted(folder: Path, name: str) -> Any:
    return json.loads((folder / f"{name}.json").read_text())


@pytest.mark.slow
def test_an_agent_gets_reasoning_content_and_calls_also_in_a_stream(tmp_path: Path) -> None:
    """Also covers two workers that share an engine and generate one batch ahead."""
    settings = {
        **PLAIN_FULL,
        "model.path": build_model(tmp_path / "model"),
        "data": {"train": f"{tmp_path}/sums.json", "max_seq_len": 256},
        "objective.name": "dapo",
        "rollout": {
            "agent": f"{tmp_path}/programs.py:agent",
            "rewards": f"{tmp_path}/programs.py:reward",
            "num_generations": 2,
            "max_tokens": 8,
            "steps_per_generation": 2,
            "max_staleness": 1,
        },
        "run.output": str(tmp_path / "run"),
        "training": {"method": "lora", "max_steps": 3, "num_epochs": 3, "global_batch_size": 2, "precision": "fp32"},
        "cluster.num_workers": 2,
        "metrics.report_to": [],
    }
    (tmp_path / "sums.json").write_text(json.dumps([{"prompt": f"{number} + 2?"} for number in range(6)]))
    assert in_process.train(settings).steps == 3
    batches = [feather.read_table(path) for path in sorted(tmp_path.glob("run/rollouts/batch-*"))]
    assert [table["weights_steps"][0][0].as_py() for table in batches] == [0, 0, 0]  # all are generated at the start
    expected = ["5", "4", "look", '{"x": 1}']
    assert noted(tmp_path, "program") == {"whole": expected, "stream": expected}
    turns = noted(tmp_path, "reward")
    assert [turn["content"] for turn in turns] == [FULL, "again", FULL + CALL]
