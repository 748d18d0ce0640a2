"""Checks of a sweep's trials before Ray starts."""

from datetime import date
from operator import attrgetter
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import yaml

from raylm.config.load import load_config
from raylm.config.sweep import SweepConfig
from raylm.errors import ClusterError, ConfigError, DataError, ModelError, RaylmError
from raylm.tuning.trial_configs import TrialConfigs
from tests.support.conversations import PAIRS
from tests.support.settings import PLAIN_FULL


@pytest.fixture
def settings(tiny_model_dir: Path, write_dataset: Any, tmp_path: Path) -> dict[str, Any]:
    return {
        "base": {
            **PLAIN_FULL,
            "model": {"path": str(tiny_model_dir)},
            "data": {"train": str(write_dataset(PAIRS)), "max_seq_len": 64, "eval_ratio": 0},
            "training": {"global_batch_size": 4, "max_steps": 4},
        },
        "output": str(tmp_path / "sweep"),
        "space": {"optimizer.learning_rate": {"loguniform": [1e-5, 1e-3]}},
        "budget": {"trials": 4},
    }


def make_trial_configs(settings: dict[str, Any], overrides: dict[str, Any] | None = None) -> TrialConfigs:
    config = load_config(SweepConfig, settings, overrides or {})
    return TrialConfigs(config, Path(config.output))


def test_a_trial_has_its_own_folder_and_leaves_no_model(settings: dict[str, Any], tmp_path: Path) -> None:
    trial_configs = make_trial_configs(settings, {"set": {"training.max_steps": 2}, "resources.num_workers": 2})
    trial_configs.check()
    trial = trial_configs.build(3, {"optimizer.learning_rate": 5e-4})
    assert trial.run.output == str(tmp_path / "sweep" / "trials" / "0003")
    assert trial.optimizer.learning_rate == 5e-4
    assert trial.training.max_steps == 2
    assert trial.cluster.num_workers == 2
    assert trial.cluster.cpus_per_worker == 1
    assert not trial.export.enabled
    assert (trial.metrics.group, trial.metrics.run_name) == ("sweep", "sweep-0003")
    assert trial_configs.metric == "train/loss"
    assert not trial.checkpoint.has_interval


def test_the_advice_for_a_deepspeed_file_gives_trials_and_best_yaml_the_same_batch(settings: dict[str, Any]) -> None:
    zero = {"zero_optimization": {"stage": 2}}
    batch = {"gradient_accumulation_steps": 4, "train_micro_batch_size_per_gpu": 2}
    settings["resources"] = {"num_workers": 2}
    settings["base"]["deepspeed.config"] = zero | batch
    with pytest.raises(ConfigError, match=f"Remove {', '.join(batch)} from the file") as caught:
        make_trial_configs(settings).check()
    settings["base"]["deepspeed.config"] = zero
    settings["base"] |= dict(setting.split("=") for setting in caught.value.remedy.split("`")[1].split())
    trial_configs = make_trial_configs(settings)
    for config in (*(run.config for _, run in trial_configs.check()), trial_configs.merge({})):
        assert (config.training.global_batch_size, config.training.micro_batch_tokens) == (16, "auto")


def test_trials_keep_the_date_on_which_the_sweep_started(
    settings: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    def on_day(day: int) -> None:
        clock = SimpleNamespace(today=lambda: date(2026, 12, day))
        monkeypatch.setattr("raylm.tuning.trial_configs.date", clock, raising=False)

    on_day(23)
    started = make_trial_configs(settings)
    on_day(24)
    resumed = TrialConfigs(started.config, started.sweep_dir)
    assert [sweep.build(7, {}).data.date for sweep in (started, resumed)] == [date(2026, 12, 23)] * 2


def test_a_validation_loss_selects_the_best_step(settings: dict[str, Any], write_dataset: Any) -> None:
    evaluation = {"set": {"data.eval": str(write_dataset(PAIRS[:4], "e.json")), "training.eval_interval_steps": 2}}
    trial_configs = make_trial_configs(settings, evaluation)
    trial = trial_configs.build(0, {})
    assert trial_configs.metric == "eval/loss"
    assert trial.exports_best
    other = [evaluation["set"]["data.eval"], str(write_dataset(PAIRS[:2], "f.json"))]
    several = {"set": {**evaluation["set"], "data.eval": other}, "metric": "eval/f/loss"}
    assert make_trial_configs(settings, several).metric == "eval/f/loss"
    with pytest.raises(ConfigError, match=r"metric: 'eval/g/loss' is not a known metric\. Did you mean eval/[ef]/loss"):
        make_trial_configs(settings, {**several, "metric": "eval/g/loss"})


@pytest.mark.parametrize(
    ("overrides", "ratio"),
    [
        ({}, "auto"),
        ({"eval_ratio": None, "evals_per_epoch": 2}, "auto"),
        ({"metric": "eval/perplexity"}, "auto"),
        ({"eval_ratio": 0.3}, 0.3),
        ({"eval_ratio": 0}, 0),
        ({"eval": "e.json"}, None),
        ({"metric": "train/loss"}, None),
        ({"objective": "online_distill", "teacher": "t", "rollout.max_tokens": 8}, None),
    ],
)
def test_rows_are_held_out_if_the_metric_needs_them(
    overrides: dict[str, Any], ratio: object, settings: dict[str, Any]
) -> None:
    del settings["base"]["data"]["eval_ratio"]
    assert make_trial_configs(settings, overrides).build(0, {}).data.eval_ratio == ratio


def test_a_training_config_works_as_a_sweep(settings: dict[str, Any], tmp_path: Path) -> None:
    run = {"run": {"output": str(tmp_path / "mine")}, "export": {"enabled": False}, "objective": "dpo"}
    (tmp_path / "run.yaml").write_text(yaml.safe_dump({"model": "m", "data": "d.json", **run}))
    config = load_config(SweepConfig, tmp_path / "run.yaml", ["checkpoint.metric=eval/accuracy"])
    assert (config.output, config.export_best) == (str(tmp_path / "mine"), False)
    assert load_config(SweepConfig, tmp_path / "run.yaml", ["output=/other"]).output == "/other"
    checkpoint = TrialConfigs(config, tmp_path).build(0, {}).checkpoint
    assert (checkpoint.metric, checkpoint.mode) == ("eval/accuracy", "max")


def test_keep_last_can_only_be_one(settings: dict[str, Any]) -> None:
    config = load_config(SweepConfig, settings, ["set.checkpoint.keep_last=1"])
    assert TrialConfigs(config, Path(config.output)).build(0, {}).checkpoint.keep_last == 1
    with pytest.raises(ConfigError) as caught:
        make_trial_configs(settings, {"set.checkpoint.keep_last": 2})
    assert caught.value.where == "set.checkpoint.keep_last"


def test_a_scheduler_needs_evaluations_during_the_run(settings: dict[str, Any]) -> None:
    overrides = {"scheduler": "asha", "data.eval_ratio": 0.2}
    make_trial_configs(settings, overrides | {"training.evals_per_epoch": "auto"}).check()
    with pytest.raises(ConfigError) as caught:
        make_trial_configs(settings, overrides | {"training.evals_per_epoch": None}).check()
    assert caught.value.where == "scheduler asha"


def test_the_accuracy_on_a_task_can_be_the_metric(settings: dict[str, Any], write_dataset: Any, tmp_path: Path) -> None:
    (tmp_path / "piqa.jsonl").write_text('{"goal": "Sit.", "sol1": "a", "sol2": "b", "label": 0}')
    tasks = {"evaluation.tasks": ["piqa"], "evaluation.task_data": str(tmp_path)}
    evaluation = {"data.eval": str(write_dataset(PAIRS[:4], "e.json")), "training.eval_interval_steps": 2, **tasks}
    trial_configs = make_trial_configs(settings, {"set": evaluation, "metric": "eval/piqa/accuracy"})
    assert trial_configs.config.mode == "max"
    trial_configs.check()
    assert trial_configs.build(0, {}).saves_best_evaluation
    with pytest.raises(ConfigError, match=r"Did you mean eval/piqa/accuracy\?"):
        make_trial_configs(settings, {"set": evaluation, "metric": "eval/piqua/accuracy"}).check()


@pytest.mark.parametrize(
    ("override", "kind", "message"),
    [
        (
            {"space.optimizer.learnin_rate": {"choice": [1]}},
            ConfigError,
            "unknown key optimizer.learnin_rate. Did you mean optimizer.learning_rate",
        ),
        (
            {"space.optimizer.weight_decay": {"uniform": [-1, 1]}},
            ConfigError,
            "trial with .*weight_decay=-1: .*equal to 0",
        ),
        ({"space.run.output": {"choice": ["a"]}}, ConfigError, "space.run.output: is set by the sweep"),
        ({"set.training.resume": "auto"}, ConfigError, "set.training.resume: is set by the sweep"),
        ({"base.training.resume": "auto"}, ConfigError, "is not supported in a sweep, whose trials start from scratch"),
        ({"set.optimizer.learning_rate": 1}, ConfigError, "is also in the space"),
        ({"space.optimizer.name": {"choice": ["adamw", "lyon"]}}, ConfigError, "'lyon' is not an optimizer. Did you"),
        (
            {"space.optimizer.name": {"choice": ["adamw", "schedulefree_sgd"]}},
            ConfigError,
            "trial with .*optimizer.name=schedulefree_sgd: .*can't be combined with schedule=cosine",
        ),
        ({"space.data.max_seq_len": {"integers": [64, 512]}}, ModelError, "512 exceeds the maximum context"),
        ({"space.data.train": {"choice": ["absent.json"]}}, DataError, "absent.json: there is no such file"),
        ({"metric": "eval/loss"}, ConfigError, "metric: eval/loss needs data.eval"),
        ({"metric": "train/accuracy"}, ConfigError, "^metric: "),
        ({"metric": "loss"}, ConfigError, "'loss' is not a known metric"),
        ({"scheduler": "asha"}, ConfigError, "trials report only when they finish. Set checkpoint.interval_steps"),
        (
            {"space.optimizer.weight_decay": {"choice": [1], "when": {"optimizer.nam": 1}}},
            ConfigError,
            "space.optimizer.weight_decay: when: unknown key optimizer.nam. Did you mean optimizer.name",
        ),
        (
            {"space.optimizer.weight_decay": {"choice": [1], "when": {"optimizer.name": ["adamw", "lyon"]}}},
            ConfigError,
            "space.optimizer.weight_decay: when: optimizer.name is never 'lyon'. Did you mean lion",
        ),
        (
            {"space.optimizer.weight_decay": {"choice": [1], "when": {"training.method": "lorra"}}},
            ConfigError,
            "space.optimizer.weight_decay: when: training.method='lorra' is not valid: input should be 'full', 'lora'",
        ),
        ({"set.training.max_stepz": 1}, ConfigError, "^set: unknown key training.max_stepz. Did you mean training.max"),
        (
            {"base.training.max_stepz": 1},
            ConfigError,
            "^base: unknown key training.max_stepz. Did you mean training.max",
        ),
        ({"base.training.max_steps": "many"}, ConfigError, "^base: training.max_steps='many' is not valid"),
        ({"set.training.max_steps": "many"}, ConfigError, "^set: training.max_steps='many' is not valid"),
        (
            {"space.training.method": {"choice": ["full", "lorra"]}},
            ConfigError,
            "^trial with .* training.method=lorra: training.method='lorra' is not valid",
        ),
        (
            {"resources.num_workers": 3, "set.training.strategy": "single"},
            ConfigError,
            "^trial with .*, resources: strategy=single can't be combined with num_workers=3",
        ),
        (
            {"base.cluster.num_workers": 2, "resources.gpus_per_worker": 0.5},
            ConfigError,
            "resources.gpus_per_worker: 0.5 conflicts with num_workers=2",
        ),
        ({"resources": {"gpus_per_worker": 0.5, "num_workers": 2}}, ConfigError, "cannot share a GPU"),
        (
            {"resources.cpus_per_worker": 9999},
            ClusterError,
            "^resources: a trial needs 9,999 CPUs .9999 per worker., but",
        ),
        ({"metric": "train/los"}, ConfigError, "metric: 'train/los' is not a known metric. Did you mean train/loss"),
        ({"base.cluster": {"num_workers": [1, 2]}, "set.training.global_batch_size": 4}, ConfigError, "is elastic"),
    ],
)
def test_errors_are_raised_before_ray_starts(
    settings: dict[str, Any],
    override: dict[str, Any],
    kind: type[RaylmError],
    message: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("raylm.tuning.trial_configs.would_start_ray", lambda _: True)  # the tests may have a cluster
    with pytest.raises(kind, match=message):
        make_trial_configs(settings, override).check()


def test_the_checks_before_the_start_cover_every_value(settings: dict[str, Any]) -> None:
    """Also those that depend on another setting."""
    space = {
        "training.global_batch_size": {"choice": [*range(2, 20, 2)]},
        "training.micro_batch_tokens": {"choice": [64, 128, 0], "when": {"training.global_batch_size": 8}},
    }
    with pytest.raises(ConfigError, match=r"global_batch_size=8 training.micro_batch_tokens=0.*greater"):
        make_trial_configs({**settings, "space": space}).check()


def test_every_point_of_a_grid_is_built(settings: dict[str, Any]) -> None:
    grid = {
        "search": "grid",
        "space": {
            "schedule.warmup_steps": {"choice": [0, 1, 2, 3]},
            "schedule.name": {"choice": ["linear", "inverse_sqrt"]},
        },
    }
    with pytest.raises(ConfigError, match=r"warmup_steps=0 schedule.name=inverse_sqrt: .*needs warmup"):
        make_trial_configs({**settings, **grid}).check()
    grid["space"]["schedule.name"]["when"] = {"schedule.warmup_steps": [1, 3]}  # type: ignore[index]
    trial_configs = make_trial_configs({**settings, **grid})
    trial_configs.check()
    assert len(trial_configs.build_grid()) == 6


def test_errors_in_the_base_file_name_the_file(settings: dict[str, Any], tmp_path: Path) -> None:
    base = tmp_path / "base.yaml"
    base.write_text(yaml.safe_dump({**settings["base"], "optimizer": {"learning_rte": 1}}))
    with pytest.raises(ConfigError, match=rf"^base {base}: unknown key optimizer.learning_rte. Did you mean"):
        make_trial_configs({**settings, "base": str(base)})


def test_a_setting_without_an_active_dimension_has_the_value_of_the_base(settings: dict[str, Any]) -> None:
    """Conditions of other settings use that value."""
    space = {
        "optimizer.name": {"choice": ["lion"], "when": {"training.method": "lora"}},
        "optimizer.weight_decay": [
            {"choice": [0.1], "when": {"optimizer.name": "adamw"}},
            {"choice": [0.2], "when": {"optimizer.name": "lion"}},
        ],
    }
    trial_configs = make_trial_configs({**settings, "space": space})
    assert [run.config.optimizer.weight_decay for _, run in trial_configs.check()] == [0.1]


def test_a_space_whose_conditions_are_never_met_is_rejected(settings: dict[str, Any]) -> None:
    space = {"optimizer.weight_decay": {"choice": [0.1], "when": {"training.method": "lora"}}}
    with pytest.raises(ConfigError, match="space: no `when` condition is ever met"):
        make_trial_configs({**settings, "space": space}).check()


def test_a_condition_that_is_never_met_causes_a_warning(
    settings: dict[str, Any], caplog: pytest.LogCaptureFixture
) -> None:
    """It is not an error, because a space can be used with several bases."""
    space = {"space.optimizer.weight_decay": {"choice": [0.1], "when": {"training.method": "lora"}}}
    make_trial_configs(settings, space).check()
    assert "space.optimizer.weight_decay is not used, because its `when` conditions are not met" in caplog.text


@pytest.mark.parametrize(
    ("overrides", "key", "expected"),
    [
        ({"mode": "max"}, "checkpoint.mode", "max"),
        ({"mode": "max", "data.eval_ratio": 0.2, "training.eval_interval_steps": 2}, "checkpoint.mode", "max"),
        ({"metric": "train/grad_norm"}, "checkpoint.metric", "train/grad_norm"),
        ({"base.checkpoint.keep_best": False}, "checkpoint.keep_best", True),
        ({"base.checkpoint.keep_last": 5}, "checkpoint.keep_last", 1),
        ({"base.run.overwrite": True}, "run.overwrite", False),
        ({"base.run.storage_path": "s3://bucket/runs"}, "run.storage_path", None),
        ({"metrics.log_interval_steps": 5}, "metrics.log_interval_steps", 1),
        ({"metrics.group": "mine"}, "metrics.group", "mine"),
        ({"cluster.num_workers": 2}, "cluster.num_workers", 2),
        ({"cluster.cpus_per_worker": 2}, "cluster.cpus_per_worker", 2),
        ({"cluster.cpus_per_worker": 2, "resources.cpus_per_worker": 3}, "cluster.cpus_per_worker", 3),
        ({"cluster.accelerator_type": "T4"}, "cluster.accelerator_type", "T4"),
        ({"cluster.accelerator_type": "T4", "resources.accelerator_type": "L4"}, "cluster.accelerator_type", "L4"),
        ({"resources.gpus_per_worker": 0}, "cluster.use_gpu", False),
        ({"resources.gpus_per_worker": 0.5}, "cluster.use_gpu", True),
    ],
)
def test_a_trial_gets_the_sweeps_ranking_and_resources(
    settings: dict[str, Any], overrides: dict[str, Any], key: str, expected: object
) -> None:
    assert attrgetter(key)(make_trial_configs(settings, overrides).build(0, {})) == expected


def test_trials_that_share_their_checks_keep_their_own_settings(settings: dict[str, Any]) -> None:
    space = {"optimizer.learning_rate": {"choice": [0.1, 0.2]}, "data.max_seq_len": {"choice": [64, 128]}}
    samples = make_trial_configs(settings | {"space": space, "search": "grid"}).check()
    found = [(run.config.optimizer.learning_rate, run.config.data.max_seq_len) for _, run in samples]
    assert found == [(0.1, 64), (0.1, 128), (0.2, 64)]
