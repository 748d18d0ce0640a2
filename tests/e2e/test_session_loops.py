"""The programs of docs/sessions.md reach the results of raylm's own objectives on the same data, with a tiny model."""

import json
import re
import subprocess
import sys
from pathlib import Path
from statistics import mean
from typing import Any

import pytest

from raylm.runs.metrics import read_metrics
from tests import in_driver
from tests.tiny import build_tiny_model

PAGE = Path(__file__).parents[2] / "docs/sessions.md"
PROGRAMS = dict(
    zip(("sft", "dpo", "grpo"), re.findall(r"```python\n(import json.*?)```", PAGE.read_text(), re.S), strict=True)
)
REWARD = "def short_sentence(completions, word, **_):\n    return [text.count('e') / 12 for text in completions]\n"
TEXTS = ("yes", "hello world", "who are you?", "the answer is yes", "no no no", "world", "hello", "are you who?")


def test_each_program_has_at_most_40_lines() -> None:
    assert {name: text.count("\n") <= 40 for name, text in PROGRAMS.items()} == dict.fromkeys(PROGRAMS, True)


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A working directory with the files that the programs name."""
    folder = tmp_path_factory.mktemp("loops")
    build_tiny_model(folder / "tiny", hidden_size=128, max_position_embeddings=512)
    (folder / "examples/data").mkdir(parents=True)
    (folder / "examples/alignment").mkdir()
    (folder / "examples/alignment/rewards.py").write_text(REWARD)
    turns = [[{"role": "user", "content": text}, {"role": "assistant", "content": text}] for text in TEXTS]
    data: dict[str, Any] = {
        "identity": {"type": "conversation", "instances": [{"messages": messages} for messages in turns]},
        "brief": {
            "type": "paired_text_to_text",
            "instances": [{"prompt": text, "chosen": text, "rejected": f"{text} no"} for text in TEXTS],
        },
        "words": [{"prompt": text, "word": text} for text in TEXTS],
    }
    for name, content in data.items():
        (folder / f"examples/data/{name}.json").write_text(json.dumps(content))
    return folder


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize(("name", "data"), [("sft", "identity"), ("dpo", "brief"), ("grpo", "words")])
def test_a_program_reaches_the_result_of_the_objective(folder: Path, name: str, data: str) -> None:
    """With a higher learning rate, because a random model learns little in so few steps."""
    text = PROGRAMS[name].replace("HuggingFaceTB/SmolLM2-135M-Instruct", "tiny").replace("range(3)", "range(10)")
    text = re.sub(r"learning_rate=\S+\)", "learning_rate=1e-2)", text)
    text = text.replace('"data.max_seq_len": 512', f'"data.max_seq_len": 256, "run.dir": "runs/{name}"')
    (folder / f"{name}.py").write_text(text)
    done = subprocess.run([sys.executable, f"{name}.py"], cwd=folder, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[-3000:]
    found = [float(value) for value in re.findall(r"^(?:loss|reward) (\S+)$", done.stdout, re.M)]
    settings: dict[str, Any] = {"objective.name": name, "training.num_epochs": 10}
    if name == "grpo":
        rollout = {
            "rewards": f"{folder}/examples/alignment/rewards.py:short_sentence",
            "num_generations": 8,
            "max_tokens": 24,
        }
        settings |= {"rollout": rollout, "training.num_epochs": None, "training.max_steps": 30}
    in_driver.train(
        {
            "model.path": str(folder / "tiny"),
            "data": {"train": f"{folder}/examples/data/{data}.json", "max_seq_len": 256, "packing": False},
            "run.dir": str(folder / f"runs/own-{name}"),
            "training": {"method": "lora", "global_batch_size": 8, "micro_batch_size": 8},
            "optimizer.learning_rate": 1e-2,
            "schedule.name": "constant",
            "metrics.log_interval_steps": 1,
            "export.enabled": False,
        },
        settings,
    )
    key = "train/reward" if name == "grpo" else "train/loss"
    expected = [line[key] for line in read_metrics(folder / f"runs/own-{name}") if key in line]
    assert len(found) == len(expected)
    print(name, found[0], mean(found[-3:]), expected[0], mean(expected[-3:]))
    assert abs(mean(found[-3:]) - found[0]) > 0.2 * found[0]
    assert mean(found[-3:]) == pytest.approx(mean(expected[-3:]), rel=0.2)
