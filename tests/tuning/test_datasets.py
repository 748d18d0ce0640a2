"""All trials are scored on the same rows and tokens."""

from pathlib import Path
from typing import Any

import pytest

import raylm
from raylm.errors import ConfigError, DataError
from raylm.tuning.datasets import SweepData
from raylm.tuning.run import outline_sweep
from tests.support import in_process
from tests.support.conversations import PAIRS, WriteDataset
from tests.support.stages import configure_sft
from tests.tuning.support import load_sweep

HELD_OUT = {"data.eval": [], "data.eval_ratio": 0.3}
NO_EVALUATION = {"data.eval": [], "data.eval_ratio": 0, "training.eval_interval_steps": None}


@pytest.mark.integration
@pytest.mark.parametrize(
    ("key", "values", "overrides", "is_comparable"),
    [
        ("data.max_seq_len", [64, 256], {}, True),
        ("data.max_seq_len", [64, 256], {"data.eval": "long.json"}, False),
        ("data.max_seq_len", [64, 256], {"data.train": "long.json"}, True),
        ("data.max_seq_len", [64, 256], {"data.train": "long.json", **NO_EVALUATION}, False),
        ("data.loss_on", ["assistant", "all"], {}, False),
        ("data.loss_on", ["assistant", "all"], {"metric": "eval/piqa/accuracy"}, True),
        ("data.system", ["a", "b"], {}, False),
        ("evaluation.max_rows", [1, 2], {"metric": "eval/piqa/accuracy"}, False),
        ("training.micro_batch_tokens", [1, 128], {}, True),
        ("data.train_ratio", [0.5, 1], HELD_OUT, True),
        ("data.sample", [0.3, 0.9], HELD_OUT, False),
        ("training.global_batch_size", [2, 4], NO_EVALUATION, False),
        ("training.global_batch_size", [2, 4], {}, True),
        ("training.micro_batch_tokens", [64, 128], NO_EVALUATION, True),
        ("run.seed", [0, 1], HELD_OUT, True),
    ],
)
def test_a_space_is_refused_if_it_changes_the_scored_rows(
    key: str,
    values: list[object],
    overrides: dict[str, object],
    is_comparable: bool,
    sweep: dict[str, Any],
    write_dataset: WriteDataset,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.chdir(tmp_path)
    write_dataset([*PAIRS[:9], ("why", "yes " * 80)], "long.json")
    questions = [f'{{"goal": "{goal}", "sol1": "a", "sol2": "b", "label": 0}}\n' for goal in ("Sit.", "Run.")]
    Path("piqa.jsonl").write_text("".join(questions))
    if "metric" in overrides:
        sweep["base"] |= {"evaluation.tasks": ["piqa"], "evaluation.task_data": "."}
    config = load_sweep(sweep | {"space": {key: {"choice": values}}}, overrides).config
    if is_comparable:
        assert outline_sweep(config).trials == 2
    else:
        with pytest.raises(ConfigError, match=f"different rows or tokens for {key}=.* and for {key}="):
            outline_sweep(config)


def test_a_sweep_is_refused_if_nothing_can_be_held_out(sweep: dict[str, Any], tmp_path: Path) -> None:
    (tmp_path / "page.txt").write_text("The ferry left at noon.")
    samples = load_sweep(sweep, {**HELD_OUT, "data.train": str(tmp_path / "page.txt")}).check()
    with pytest.raises(DataError) as error:
        SweepData(samples, tmp_path)
    assert error.value.where == "data.eval_ratio"


def test_a_trial_gets_the_held_out_rows_and_fails_if_its_own_differ(sweep: dict[str, Any], tmp_path: Path) -> None:
    configs = load_sweep(sweep, HELD_OUT)
    samples = configs.check()
    data = SweepData(samples, tmp_path)
    data.load(*samples[1], tmp_path / "trial", tmp_path)
    assert (tmp_path / "trial/held-out.jsonl").read_text()
    unchecked = {"data.eval_ratio": 0.6}
    with pytest.raises(ConfigError, match="different rows or tokens"):
        data.load(unchecked, configs.check_trial(configs.build(0, unchecked), unchecked), tmp_path / "trial", tmp_path)


@pytest.mark.parametrize(
    ("key", "values", "batch_sizes"),
    [
        ("data.train_ratio", [1, 0.25], [1, 1]),  # all rows would get 4 on their own
        ("training.global_batch_size", ["auto", 2, 8], [4, 2, 8]),
    ],
)
def test_trials_share_one_auto_batch_size_unless_it_is_searched(
    key: str,
    values: list[object],
    batch_sizes: list[int],
    sweep: dict[str, Any],
    write_dataset: WriteDataset,
    tmp_path: Path,
) -> None:
    rows = write_dataset([(f"question {number}", "yes") for number in range(300)], "many.json")
    sweep["base"] |= {"data.train": str(rows), "training.global_batch_size": "auto"}
    samples = load_sweep(sweep | {"space": {key: {"choice": values}}}).check()
    data = SweepData(samples, tmp_path)
    orders = {settings[key]: data.load(settings, run, tmp_path / "trial", tmp_path).order for settings, run in samples}
    assert [orders[value].global_batch_size for value in values] == batch_sizes


@pytest.mark.parametrize(("key", "epochs"), [("training.global_batch_size", 2.7), ("run.seed", 5)])
def test_a_search_over_the_batch_size_does_not_change_the_epochs(
    key: str, epochs: float, sweep: dict[str, Any], write_dataset: WriteDataset, tmp_path: Path
) -> None:
    rows = write_dataset([(f"question {number}", "yes") for number in range(300)], "many.json")
    sweep["base"] |= {"data.train": str(rows), "training.global_batch_size": 16}
    sweep["base"] |= {"training.num_epochs": "auto", "training.max_steps": None}
    samples = load_sweep(sweep | {"space": {key: {"choice": [2, 16]}}}).check()
    data = SweepData(samples, tmp_path)
    trials = [data.load(*sample, tmp_path / "trial", tmp_path) for sample in samples]
    assert [trial.steps.num_epochs for trial in trials] == [epochs, epochs]


def test_a_shuffled_trial_does_not_reuse_the_windows_of_an_unshuffled_one(
    sweep: dict[str, Any], tmp_path: Path
) -> None:
    samples = load_sweep(sweep | {"space": {"data.shuffle": {"choice": [False, True]}}}).check()
    data = SweepData(samples, tmp_path)
    for settings, run in samples:
        dataset = data.load(settings, run, tmp_path / "trial", tmp_path).dataset
        assert dataset.base.config.shuffle == settings["data.shuffle"]


@pytest.mark.integration
def test_a_trial_fails_if_the_run_that_it_starts_from_was_exported_again(
    sweep: dict[str, Any], tiny_model_dir: Path, tmp_path: Path
) -> None:
    sft = in_process.train(configure_sft(tiny_model_dir, tmp_path / "sft"), ["checkpoint.interval_steps=1"])
    sweep["base"]["model.path"] = sft.run_dir
    configs = load_sweep(sweep)
    samples = configs.check()
    data = SweepData(samples, tmp_path)
    settings = samples[0][0]

    def start_trial() -> None:
        data.load(settings, configs.check_trial(configs.build(0, settings), settings), tmp_path / "trial", tmp_path)

    start_trial()
    raylm.export(sft, 1)
    with pytest.raises(ConfigError) as raised:
        start_trial()
    assert raised.value.where == "model.path"


@pytest.mark.parametrize("interval", [2, None])
def test_the_training_rows_cannot_rank_trials(interval: int | None, sweep: dict[str, Any], tmp_path: Path) -> None:
    settings = {"data.allow_eval_overlap": False, "training.eval_interval_steps": interval}
    sweep["base"] |= {**settings, "data.eval": sweep["base"]["data.train"]}
    with pytest.raises(DataError, match="memorized them best"):
        SweepData(load_sweep(sweep, {}).check(), tmp_path)
