"""What an evaluation takes from a run."""

import json
import shlex
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

import raylm
from raylm.config.evaluation import EvaluateConfig
from raylm.config.load import dump_yaml, load_config
from raylm.config.train import TrainConfig
from raylm.data.prompts import get_reward_columns
from raylm.errors import ConfigError
from raylm.evaluation.measuring.generative import build_requests
from raylm.evaluation.questions.jobs import read_dataset_jobs
from raylm.evaluation.settings import add_run_defaults
from raylm.exporting.checkpoint import record_settings
from raylm.inference.backends.codec import TextCodec
from raylm.inference.plan import locate_engine
from raylm.runs.events import read_start_time
from raylm.runs.run_dir import MARKER
from raylm.training.data.datasets import prepare_data
from raylm.training.resolve import resolve
from tests.data.support import user, write_rows
from tests.evaluation.support import CHATS, write_run


@pytest.fixture
def run(tiny_model_dir: Path, tmp_path: Path) -> TrainConfig:
    """The settings of a run in `tmp_path`, with a dataset for each kind of prompt."""
    shutil.copytree(tiny_model_dir, tmp_path / "export")
    (tmp_path / MARKER).touch()
    code = tmp_path / "my rewards.py"
    code.write_text("def one(completions, q=None, **columns):\n    return [1] * len(completions)\ntwo = one")
    chats = [{"prompt": [user(f"say {n}")], "question": "other", "answer": str(n)} for n in range(8)]
    train = [
        str(write_rows(tmp_path / "chats.jsonl", chats)),
        str(write_rows(tmp_path / "texts.jsonl", [{"text": f"Film {n} was"} for n in range(8)])),
        {"path": str(write_rows(tmp_path / "q.jsonl", [{"q": f"{n}?"} for n in range(8)])), "columns": {"prompt": "q"}},
    ]
    data = {"train": train, "eval_ratio": 0.6, "system": "Be short.", "max_seq_len": 128}
    rollout = {"rewards": [f"{code}:one", {"path": f"{code}:two", "weight": 0.5}], "max_tokens": 7}
    settings = {"model": str(tiny_model_dir), "objective": "grpo", "data": data, "rollout": rollout}
    config = load_config(TrainConfig, settings)
    (tmp_path / "config.yaml").write_text(dump_yaml(config))
    record_settings(config, []).write(tmp_path / "export")
    return config


def configure(folder: Path, *settings: str) -> EvaluateConfig:
    config = load_config(EvaluateConfig, {"model": str(folder / "export")}, settings)
    return add_run_defaults(config, locate_engine(config))


def test_the_runs_rewards_are_suggested_but_not_used(run: TrainConfig, tmp_path: Path) -> None:
    data = f"data={tmp_path}/chats.jsonl"
    with pytest.raises(ConfigError) as caught:
        configure(tmp_path, data)
    assert caught.value.where == "rewards"
    remedy = caught.value.remedy
    advised = configure(tmp_path, data, shlex.split(remedy[remedy.index("rewards=") :])[0])
    assert advised.rewards == run.rollout.rewards
    explicit = configure(tmp_path, data, "metrics=exact_match", "max_tokens=256")
    assert (explicit.rewards, explicit.max_tokens) == ((), 256)
    assert configure(tmp_path, "tasks=arc_easy").system is None


@pytest.mark.parametrize("system", [None, "Be short."])
def test_held_out_prompts_match_training(run: TrainConfig, tmp_path: Path, system: str | None) -> None:
    run = run.replace({"data.system": system})
    (tmp_path / "config.yaml").write_text(dump_yaml(run))
    trained = prepare_data(resolve(run), tmp_path, tmp_path).prompts.stored
    replace(record_settings(run, []), started=read_start_time(tmp_path)).write(tmp_path / "export")
    assert set(trained["file"].to_pylist()) == {0, 1, 2}
    config = configure(tmp_path, "rewards=score.py:one")
    (job,) = read_dataset_jobs(config)
    codec = TextCodec(config)
    prompts = [codec.encode(request, 128) for request in build_requests(config, config, job).values()]
    assert [prompt.ids for prompt in prompts] == trained["input_ids"].to_pylist()
    evaluated = [json.loads(question.row) for question in job.rows]
    for found, expected in zip(evaluated, map(json.loads, trained["row"].to_pylist()), strict=True):
        used = {name: cell for name, cell in get_reward_columns(expected).items() if cell is not None}
        held_out = {name: cell for name, cell in get_reward_columns(found).items() if cell is not None}
        held_out.pop("text", None)  # the saved prompt itself
        assert held_out == used
        assert [found.get(key) == expected.get(key) for key in ("prompt", "template_input")] == [True, True]
    assert "q" in get_reward_columns(evaluated[-1]), "the reward names it, although it's mapped to the prompt"


@pytest.mark.parametrize(("which", "is_marked"), [("best", True), ("last", False)])
def test_rows_that_chose_the_model_get_a_note(
    tiny_model_dir: Path, tmp_path: Path, which: str, is_marked: bool
) -> None:
    run = write_run(tmp_path / "run", tiny_model_dir, CHATS)
    settings = json.loads((run / "config.yaml").read_text())
    (run / "config.yaml").write_text(json.dumps(settings | {"export": {"which": which}}))
    data = [run / "held-out.jsonl", write_rows(tmp_path / "test.jsonl", CHATS)]
    options = {"sample_completions": 0, "find_near_duplicates": False, "output": tmp_path / "evals"}
    result = raylm.evaluate(run, data=data, metrics="loss", against=tiny_model_dir, **options)
    assert [any("chose" in remark for remark in each.remarks) for each in result.results] == [is_marked, False]
