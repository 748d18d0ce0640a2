"""A model whose prompt opens its thinking with an unknown control token, in online training with vLLM."""

import itertools
import json
from pathlib import Path
from typing import Any

import pytest
import torch
from pyarrow import feather
from transformers import AutoModelForCausalLM

from raylm.training.run import TrainResult
from tests import in_driver
from tests.tiny import build_tiny_model, build_tokenizer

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

def reward(completions, final_answers):
    note("reward", [completions[0], final_answers[0]])
    return list(range(len(completions)))

class Quiz:
    is_over = False

    def step(self, text):
        note("program", text)
        reply = None if self.is_over else "again"
        self.is_over = True
        return reply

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


def build_model(folder: Path, *last_tokens: str) -> str:
    """Saves a model that always writes `5<|say|>4` and the last tokens. Each token determines the next one."""
    tokenizer = build_tokenizer()
    tokenizer.add_special_tokens({"additional_special_tokens": ["<|muse|>", "<|say|>"]})
    tokenizer.add_tokens([CALL])
    tokenizer.chat_template = TEMPLATE
    build_tiny_model(folder, hidden_size=128, vocab_size=len(tokenizer), tie_word_embeddings=False)
    model = AutoModelForCausalLM.from_pretrained(folder)
    chain = tokenizer.convert_tokens_to_ids(["<|muse|>", "5", "<|say|>", "4", *last_tokens, "<|im_end|>"])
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
    (folder.parent / "prompts.json").write_text(json.dumps([{"prompt": "2 + 2?", "completion": "4"}]))
    return str(folder)


def train(folder: Path, model: str, overrides: dict[str, Any]) -> TrainResult:
    return in_driver.train(
        {
            "model.path": model,
            "data": {"train": f"{folder}/prompts.json", "max_seq_len": 256},
            "objective.name": "grpo",
            "rollout": {"rewards": f"{folder}/programs.py:reward", "num_generations": 2, "max_tokens": 8},
            "run.dir": str(folder / "run"),
            "training": {"max_steps": 1, "global_batch_size": 1, "precision": "fp32"},
            "metrics.report_to": [],
        },
        overrides,
    )


def noted(folder: Path, name: str) -> Any:
    return json.loads((folder / f"{name}.json").read_text())


@pytest.mark.slow
def test_an_environment_gets_the_answer_and_rewards_get_full_completions(tmp_path: Path) -> None:
    """Also covers two workers that share two engines and generate one batch ahead."""
    overrides = {
        "rollout.environment": f"{tmp_path}/programs.py:Quiz",
        "rollout.num_engines": 2,
        "rollout.steps_per_generation": 2,
        "rollout.max_staleness": 1,
        "objective.name": "dapo",
        "data.train": f"{tmp_path}/sums.json",
        "training.method": "lora",
        "training.max_steps": 3,
        "training.num_epochs": 3,
        "training.global_batch_size": 2,
        "cluster.num_workers": 2,
    }
    (tmp_path / "sums.json").write_text(json.dumps([{"prompt": f"{number} + {4 - number}?"} for number in range(6)]))
    assert train(tmp_path, build_model(tmp_path / "model"), overrides).steps == 3
    batches = [feather.read_table(path) for path in sorted(tmp_path.glob("run/rollouts/batch-*"))]
    assert [table["weights_steps"][0][0].as_py() for table in batches] == [0, 0]  # both are generated at the start
    assert noted(tmp_path, "program") == "4"
    turns, final_answer = noted(tmp_path, "reward")
    assert [turn["content"] for turn in turns] == [FULL, "again", FULL]
    assert final_answer == "4"


@pytest.mark.slow
def test_an_agent_gets_reasoning_content_and_calls_also_in_a_stream(tmp_path: Path) -> None:
    train(tmp_path, build_model(tmp_path / "model", CALL), {"rollout.agent": f"{tmp_path}/programs.py:agent"})
    expected = ["5", "4", "look", '{"x": 1}']
    assert noted(tmp_path, "program") == {"whole": expected, "stream": expected}
    turns, _ = noted(tmp_path, "reward")
    assert [turn["content"] for turn in turns] == [FULL, "again", FULL + CALL]
