"""Online training on a real Ray with a vLLM engine: rounds, weights of the engine, and resuming."""

import json
import os
import sys
import time
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import pytest
from pyarrow import feather

import raylm
from raylm.config.load import dump_yaml, load_config
from raylm.config.train import TrainConfig
from raylm.errors import ModelError
from raylm.rollouts.engine import PolicyWeights, Prompt, RolloutRequest
from raylm.rollouts.pool import EnginePool, start_engines
from raylm.runs.metrics import read_metrics
from raylm.training.launch.failures import find_non_retryable_error
from tests.support import in_process
from tests.support.settings import PLAIN_FULL
from tests.support.tiny_model import build_tiny_model
from tests.trainer.support import Rows, make_config, run_in_process

pytestmark = [pytest.mark.usefixtures("ray_cluster"), pytest.mark.needs_vllm]

REWARDS = """
def vowels(prompts, completions, bonus):
    return [sum(map(text.count, "aeiou")) / (1 + len(text)) + extra for text, extra in zip(completions, bonus)]
"""


@pytest.fixture(scope="module")
def settings(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    folder = tmp_path_factory.mktemp("online")
    model = build_tiny_model(folder / "tiny-llama", hidden_size=128)  # vLLM supports no smaller heads on CPUs
    (folder / "rewards.py").write_text(REWARDS)
    rows = [{"prompt": f"who are you {number}?", "bonus": number} for number in range(6)]
    (folder / "prompts.json").write_text(json.dumps(rows))
    return {
        **PLAIN_FULL,
        "model.path": str(model),
        "data": {"train": str(folder / "prompts.json"), "eval": str(folder / "prompts.json"), "max_seq_len": 128},
        "objective.name": "grpo",
        "rollout": {
            "rewards": f"{folder}/rewards.py:vowels",
            "num_generations": 4,
            "max_tokens": 8,
            "temperature": 0.8,
        },
        "run.output": str(folder / "run"),
        "training": {"max_steps": 3, "num_epochs": 3, "global_batch_size": 2, "precision": "fp32"},
        "training.micro_batch_tokens": 128,
        "checkpoint": {"interval_steps": 1, "keep_last": 9},
        "optimizer.learning_rate": 1e-2,
        "metrics.report_to": [],
    }


def test_a_run_samples_from_its_current_weights(settings: dict[str, Any]) -> None:
    result = in_process.train(settings)
    run = Path(result.run_dir)
    lines = read_metrics(run)
    gaps = [line["train/sampling_logp_difference"] for line in lines if "train/sampling_logp_difference" in line]
    assert len(gaps) == 3
    assert max(gaps) < 1e-4  # with the weights of another step: above 0.1
    assert result.metrics["eval/reward"] == -result.metrics["eval/loss"] == result.metrics["eval/rewards/vowels/mean"]
    assert "train/rewards/vowels/mean" in (run / "report.html").read_text()
    table = feather.read_table(run / "rollouts/batch-000001.feather")
    assert (table.num_rows, set(table["step"].to_pylist())) == (8, {1})
    assert set(table["weights_steps"].combine_chunks().values.to_pylist()) == {1}
    assert not list((run / "rollouts").glob("weights-*"))
    answers = raylm.explain(run, step=2, count=99)
    assert [answer.reward for answer in answers] == table["reward"].to_pylist()
    assert sum(answer.loss is not None for answer in answers) >= 4
    (prompt, *_) = {answer.row for answer in answers}
    assert {answer.step for answer in raylm.explain(run, row=prompt)} == {2}


@pytest.mark.slow
def test_the_engine_of_a_converted_model_has_its_trained_weights(
    settings: dict[str, Any], published: Callable[[str], Path], tmp_path: Path
) -> None:
    """vLLM on a CPU must pack experts again after each update. It loads the experts and the attention sinks of gpt-oss
    in its own way."""
    run = tmp_path / "run"
    changed = {"model.path": str(published("gpt_oss")), "run.output": str(run), "data.eval": []}
    in_process.train(settings, {**changed, "training.max_steps": 2})
    lines = read_metrics(run)
    gaps = [line["train/sampling_logp_difference"] for line in lines if "train/sampling_logp_difference" in line]
    assert len(gaps) == 2
    assert max(gaps) < 1e-3


AGENT = """
from openai import OpenAI

client = OpenAI()

def solve(row):
    "Three turns, the second one streamed."
    messages = [{"role": "user", "content": row["prompt"]}]
    for turn in range(3):
        reply = client.chat.completions.create(model="gpt-5", messages=messages, top_p=0.5, stream=turn == 1)
        if turn == 1:
            text = "".join(part.choices[0].delta.content or "" for part in reply if part.choices)
        else:
            text = reply.choices[0].message.content
        messages += [{"role": "assistant", "content": text}, {"role": "user", "content": "and then?"}]
    if row["bonus"] == 1:
        raise RuntimeError("no such product")
    return len(messages) + len(text) / 100
"""


@pytest.mark.slow
def test_an_agent_trains_on_what_the_engine_has_sampled(settings: dict[str, Any], tmp_path: Path) -> None:
    """It only knows the openai package. One of two prompts fails, which costs only its answers."""
    (tmp_path / "agent.py").write_text(AGENT)
    changed = {
        "rollout": {
            "rewards": [],
            "max_tokens": 8,
            "temperature": 0.8,
            "agent": f"{tmp_path}/agent.py:solve",
            "num_generations": 4,
            "max_unscored_ratio": 1,
        },
        "data.eval": [],
        "data.shuffle": False,
        "data.max_seq_len": 256,
        "training.max_steps": 1,
        "run.output": str(tmp_path / "run"),
    }
    in_process.train(settings, changed)
    (line,) = [line for line in read_metrics(tmp_path / "run") if "train/sampling_logp_difference" in line]
    assert line["train/sampling_logp_difference"] < 1e-4
    rows = feather.read_table(tmp_path / "run/rollouts/batch-000000.feather").to_pylist()
    runs = dict.fromkeys(((row["group"], row["sample"]) for row in rows), 0)
    for row in rows:  # a random model samples control tokens, which its answers lack; then a new sequence begins
        masks = np.concatenate([[False], np.array(row["weights_steps"]) >= 0, [False]])
        runs[row["group"], row["sample"]] += (np.diff(masks.astype(int)) == 1).sum()
        assert row["text"].count("and then?") == 2
        assert np.isnan(row["reward"]) == (json.loads(row["prompt"])["columns"]["bonus"] == 1)
        assert row["status"] == ("failed" if np.isnan(row["reward"]) else "scored")
    assert list(runs.values()) == [3] * 8
    failed, scored = raylm.explain(tmp_path / "run")
    assert (failed.row, failed.reward) == ("prompts.json:2", None)
    assert scored.reward > 7


@pytest.mark.slow
@pytest.mark.usefixtures("bf16_rollouts")
def test_a_bf16_engine_follows_an_agents_adapter_and_nothing_is_clipped(
    settings: dict[str, Any], tmp_path: Path
) -> None:
    (tmp_path / "agent.py").write_text(AGENT)
    agent = ["rewards=[]", f"agent={tmp_path}/agent.py:solve", "max_unscored_ratio=1", "max_seq_len=auto"]
    changed = ["objective=gspo", "method=lora", "rollout.engine.dtype=bfloat16", "data.eval=[]", "max_steps=2"]
    in_process.train(settings, [*agent, *changed, f"output={tmp_path}/run"])
    lines = [line for line in read_metrics(tmp_path / "run") if "train/clip_ratio" in line]
    assert [line["train/clip_ratio"] for line in lines] == [0, 0]
    assert all(1e-3 < line["train/sampling_logp_difference"] < 0.05 for line in lines)


@pytest.mark.slow
def test_an_engine_that_does_not_fit_fails_with_an_error_that_restarts_nothing(
    settings: dict[str, Any], tmp_path: Path
) -> None:
    config = load_config(TrainConfig, settings, ["rollout.engine.num_gpu_blocks_override=2"])
    engines = EnginePool(start_engines(config, use_gpu=False, gpu_fraction=1.0, send=lambda event: None))
    with closing(engines), pytest.raises(ModelError) as raised:
        engines.start()
    assert raised.value.where == "rollout.engine"
    assert "KV cache" in raised.value.problem
    assert find_non_retryable_error([raised.value]) is raised.value


@pytest.mark.slow
def test_an_engine_gets_new_weights_during_a_completion_sleeps_and_is_replaced(
    settings: dict[str, Any], tmp_path: Path
) -> None:
    import ray

    run_in_process(make_config(Path(settings["model.path"]), tmp_path / "run", "training.max_steps=1"), Rows())
    config = load_config(TrainConfig, settings, {"rollout.max_tokens": 200, "data.max_seq_len": 256})
    (engine,) = start_engines(config, use_gpu=False, gpu_fraction=1.0, send=lambda event: None)
    first = PolicyWeights(0, tmp_path / "run/checkpoints/step-00000001")
    ray.get(engine.load.remote(first))
    answering = engine.generate.remote(first, RolloutRequest(Prompt([5, 6, 7], "{}"), "key", 64))
    step = 0
    while not ray.wait([answering], timeout=0)[0]:
        step += 1
        newer = tmp_path / f"step-{step + 1:08d}"
        newer.symlink_to(first.folder)
        ray.get(engine.load.remote(PolicyWeights(step, newer)))
    answers = ray.get(answering)
    steps = [answer.sequences[0].weights_steps for answer in answers]
    assert all(one == sorted(one) for one in steps)
    assert max(len(set(one)) for one in steps) > 1
    assert all(len(one) == 200 for answer, one in zip(answers, steps, strict=True) if answer.is_truncated)

    def answer_once() -> list[int]:
        (answer,) = ray.get(engine.generate.remote(first, RolloutRequest(Prompt([5, 6, 7], "{}"), "key", 1)))
        return answer.sequences[0].token_ids

    before = answer_once()
    ray.get(engine.__ray_call__.remote(lambda actor: setattr(actor, "_can_sleep", True)))  # as on a shared GPU
    ray.get(engine.sleep.remote())
    assert answer_once() == before  # on CPUs, vLLM keeps the memory
    actor = psutil.Process(ray.get(engine.__ray_call__.remote(lambda _: os.getpid())))
    lost = [process for process in actor.children(recursive=True) if "EngineCore" in " ".join(process.cmdline())]
    assert lost
    for process in lost:
        process.kill()
    assert answer_once() == before  # the replacement has to load the trained weights first
    ray.kill(engine)


SLOW_ENVIRONMENT = """
import time

class Chat:
    def reset(self, prompt, bonus):
        self.delay_s = bonus / 3
        self.replies = []

    def step(self, text):
        time.sleep(self.delay_s)
        self.replies.append(text)
        return "and then?" if len(self.replies) < 2 else None

    def get_reward(self):
        return len(self.replies[-1]) / 10
"""


@pytest.mark.slow
def test_a_killed_run_resumes_and_loses_no_saved_rollouts(
    settings: dict[str, Any], published: Callable[[str], Path], tmp_path: Path
) -> None:
    """Also covers syncing expert adapters on an FP8 model to the engine."""
    run = tmp_path / "run"
    (tmp_path / "chat.py").write_text(SLOW_ENVIRONMENT)
    changed = {
        "data.eval": [],
        "data.max_seq_len": 256,
        "rollout": {**settings["rollout"], "rewards": [], "environment": f"{tmp_path}/chat.py:Chat"},
        "training.max_steps": 4,
        "model.path": str(published("qwen3_moe_fp8")),
        "training.method": "lora",
        "lora.expert_rank": 2,
    }
    config = load_config(TrainConfig, settings, changed | {"run.output": str(run)})
    (tmp_path / "run.yaml").write_text(dump_yaml(config))
    command = [str(Path(sys.executable).parent / "raylm"), "train", str(tmp_path / "run.yaml"), "training.resume=auto"]

    process = psutil.Popen(command)
    while not (any(run.glob("checkpoints/step-*")) and (run / "rollouts/batch-000001.feather").exists()):
        assert process.poll() is None
        time.sleep(0.05)
    for member in [*process.children(recursive=True), process]:
        with suppress(psutil.NoSuchProcess):  # ended with its parent
            member.kill()
    process.wait()
    batches = {path.read_bytes() for path in run.glob("rollouts/batch-*")}
    assert batches
    in_process.train(tmp_path / "run.yaml", ["training.resume=auto"])
    gap = "train/sampling_logp_difference"
    assert max(line[gap] for line in read_metrics(run) if gap in line) < 1e-3
    assert batches <= {path.read_bytes() for path in run.glob("rollouts/**/batch-*")}
    rows = [row for path in run.glob("rollouts/batch-*") for row in feather.read_table(path).to_pylist()]
    assert {(row["status"], row["text"].count("and then?")) for row in rows} == {("scored", 1)}


@pytest.mark.slow
def test_online_trials_run_one_after_another_in_a_sweeps_actor(settings: dict[str, Any], tmp_path: Path) -> None:
    space = {"optimizer.learning_rate": {"choice": [1e-2, 1e-3]}}
    sweep = {"base": settings, "space": space, "search": "grid", "metric": "eval/reward", "output": tmp_path / "sweep"}
    result = raylm.sweep(sweep, {"max_concurrent_trials": 1, "training.max_steps": 2, "export_best": False})
    assert result.states == {"finished": 2}
    assert result.result_grid.get_dataframe()["pid"].nunique() == 1
