"""What `auto` chooses for an online run's lengths and schedule."""

import json
import re
from pathlib import Path

import pytest
from transformers import AutoModelForSequenceClassification

from raylm.config.load import load_config
from raylm.config.sweep import SweepConfig
from raylm.config.train import TrainConfig
from raylm.errors import ConfigError
from raylm.runs.recording import dump_stored_settings
from raylm.training.data.datasets import make_prompt_options, tokenize_all
from raylm.training.preflight import check_run
from raylm.tuning.sweep_dir import SweepDir
from raylm.tuning.trial_configs import TrialConfigs
from tests.support.tiny_model import build_thinking_model, build_tiny_model
from tests.trainer.support import make_attempt


def load(model: Path, *overrides: str, last_prompt: str = "hi") -> TrainConfig:
    folder = model.parent
    (folder / "rewards.py").write_text("def rate(completions): ...")
    (folder / "prompts.json").write_text(json.dumps([{"prompt": text} for text in ("who are you?", last_prompt)]))
    settings = [f"model={model}", f"data={folder}/prompts.json", f"output={folder}/run", "objective=grpo"]
    return load_config(TrainConfig, {}, [*settings, f"rewards={folder}/rewards.py:rate", *overrides])


def choose_lengths(config: TrainConfig) -> tuple[int, int]:
    chosen = check_run(config).config
    assert chosen.rollout is not None
    return chosen.rollout.completion_tokens, chosen.max_seq_len


@pytest.mark.parametrize(
    ("context", "settings", "expected"),
    [
        (32768, [], (1024, 1536)),
        (32768, ["max_tokens=8000"], (8000, 8512)),
        (32768, ["max_seq_len=512"], (384, 512)),
        (1024, [], (896, 1024)),
        (1024, ["max_tokens=900"], (900, 1024)),
        (256, [], (128, 256)),
    ],
)
def test_lengths_fit_the_context(context: int, settings: list[str], expected: tuple[int, int], tmp_path: Path) -> None:
    model = build_tiny_model(tmp_path / "model", max_position_embeddings=context)
    assert choose_lengths(load(model, *settings)) == expected


def test_a_prompt_leaves_room_for_its_completion(tmp_path: Path) -> None:
    model = build_tiny_model(tmp_path / "model", max_position_embeddings=1024)
    resolved = check_run(load(model, "max_seq_len=128", "max_tokens=48", "max_bad_ratio=1", last_prompt="a" * 80))
    table, report = tokenize_all(resolved.open_train(make_prompt_options(resolved)))
    assert (len(table.lengths), dict(report.rejected_by_reason)) == (1, {"too_long": 1})


def test_a_long_prompt_gets_room_and_a_resumed_run_keeps_its_lengths(tmp_path: Path) -> None:
    config = load(build_tiny_model(tmp_path / "model", max_position_embeddings=32768), last_prompt="who " * 5000)
    max_tokens, max_seq_len = choose_lengths(config)
    assert max_tokens == 1024
    assert max_seq_len > 5000 + max_tokens
    earlier = check_run(load(tmp_path / "model", "max_tokens=100")).config
    assert choose_lengths(make_attempt(earlier).keep_choices(config)) == (100, 612)


def test_a_reward_model_must_fit_typical_rollouts_and_the_advice_works(tmp_path: Path) -> None:
    model = build_tiny_model(tmp_path / "model", max_position_embeddings=32768)
    reward = build_tiny_model(tmp_path / "reward", max_position_embeddings=48)
    AutoModelForSequenceClassification.from_pretrained(reward, num_labels=1).save_pretrained(reward)
    rewards = f"rewards={reward}"
    with pytest.raises(ConfigError, match=r"reads at most 48 tokens, .* answers up to 1,024") as refusal:
        check_run(load(model, rewards))
    shorter, anyway = re.findall(r"set (\S+=\d+)", refusal.value.remedy)
    assert choose_lengths(load(model, rewards, shorter))[0] < 48
    assert choose_lengths(load(model, rewards, anyway)) == (1024, 1536)
    assert choose_lengths(load(model, rewards, "max_tokens=8", last_prompt="who " * 100))[0] == 8  # one long prompt


def test_a_thinking_model_gets_longer_completions_unless_thinking_is_off(tmp_path: Path) -> None:
    model = build_thinking_model(tmp_path / "model", max_position_embeddings=32768)
    assert choose_lengths(load(model)) == (4096, 4608)
    assert choose_lengths(load(model, "chat_template_kwargs.enable_thinking=false")) == (1024, 1536)


def test_completions_as_long_as_the_context_are_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError) as raised:
        check_run(load(build_tiny_model(tmp_path / "model"), "max_tokens=256"))
    assert raised.value.where == "rollout.max_tokens"


def test_the_rate_is_constant_unless_a_schedule_is_set(tmp_path: Path) -> None:
    model = build_tiny_model(tmp_path / "model")
    assert check_run(load(model)).config.schedule.name == "constant"
    assert check_run(load(model, "schedule=cosine")).config.schedule.name == "cosine"


def test_a_sweeps_trials_get_the_same_lengths(tmp_path: Path) -> None:
    base = load(build_tiny_model(tmp_path / "model"), "eval_ratio=0.5")
    settings = {"space": {"optimizer.learning_rate": {"choice": [1e-3]}}, "search": "grid"}
    trials = TrialConfigs(
        load_config(SweepConfig, {"base": dump_stored_settings(base), **settings}), SweepDir(tmp_path / "sweep")
    )
    config = trials.check_trial(base, {}).config
    assert (config.rollout.max_tokens, config.max_seq_len) == (128, 256)
