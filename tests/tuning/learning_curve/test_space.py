"""The trials of a learning curve, their rows, and the trainings that are refused."""

import json
from pathlib import Path
from typing import Any

import pytest

from raylm.cli import main
from raylm.config.load import load_config, to_yaml
from raylm.config.train import TrainConfig
from raylm.errors import ConfigError
from raylm.training.datasets import open_reader, prepare_data, select_training_rows
from raylm.training.fingerprint import compute_settings_fingerprint
from raylm.training.resolve import resolve
from raylm.tuning.learning_curve.space import load_sweep
from raylm.tuning.trial_configs import TrialConfigs
from tests.tuning.learning_curve.support import write_rows

TRAINING = {"model.path": "m", "data.train": "rows.jsonl", "data.eval_ratio": 0.1, "run.dir": "runs/mine"}
Rows = set[tuple[int, int]]


def build_trials(training: dict[str, Any], overrides: dict[str, Any]) -> list[TrainConfig]:
    config = load_sweep(training, overrides, learning_curve=True).config
    trial_configs = TrialConfigs(config, Path(config.dir))
    return [trial_configs.build(number, point) for number, point in enumerate(trial_configs.build_grid())]


def list_rows(config: TrainConfig, folder: Path) -> tuple[Rows, Rows]:
    """Returns file and index of the training rows of all windows, and of the held-out rows."""
    data = prepare_data(resolve(config), folder, folder / "scratch")
    reader = open_reader(config, data.dataset)
    later = range(1, len(data.dataset.windows))
    tables = [data.table, *(select_training_rows(config, *reader.read(number), data.held_out)[0] for number in later)]
    assert data.evaluation
    trained = {(row["file"], row["index"]) for table in tables for row in table.stored.to_pylist()}
    return trained, {(row["file"], row["index"]) for row in data.evaluation[0].stored.to_pylist()}


def test_the_trials_follow_the_seed_and_the_ratio_of_the_training() -> None:
    trials = build_trials(TRAINING, {"run.seed": 7, "data.train_ratio": 0.5})
    assert [(trial.data.train_ratio, trial.run.seed, trial.split_seed) for trial in trials] == [
        (0.125, 7, 7),
        (0.25, 7, 7),
        (0.5, 7, 7),
        (0.5, 8, 7),
    ]
    assert trials[0].run.dir == "runs/mine-learning-curve/trials/0000"
    assert build_trials(TRAINING, {"dir": "d"})[0].run.dir == "d/trials/0000"


def test_a_stored_sweep_and_a_config_object_give_the_same_trials() -> None:
    config = load_sweep(load_config(TrainConfig, TRAINING), (), learning_curve=True).config
    stored = json.loads(config.model_dump_json(exclude_unset=True))
    assert load_sweep(stored, (), learning_curve=False).config.space == config.space


@pytest.mark.parametrize("window_bytes", [2**20, 3000])
def test_the_parts_are_nested_and_have_the_held_out_rows_of_the_training(
    tiny_model_dir: Path, tmp_path: Path, window_bytes: int
) -> None:
    sizes = {"large": 200, "small": 40}
    files = [
        write_rows(tmp_path / f"{name}.jsonl", [(f"{name} {n}", "a") for n in range(sizes[name])]) for name in sizes
    ]
    training = TRAINING | {"model.path": str(tiny_model_dir), "data.train": files, "run.dir": str(tmp_path / "run")}
    training |= {"data.sample": 0.9, "data.window_bytes": window_bytes, "training.max_steps": 99, "run.seed": 3}
    trained, held_out = list_rows(load_config(TrainConfig, training), tmp_path)
    parts = [list_rows(trial, tmp_path) for trial in build_trials(training, {})]
    quarter, half, full, reseeded = (rows for rows, _ in parts)
    assert quarter < half < full == reseeded == trained
    assert all(rows == held_out for _, rows in parts)
    assert held_out.isdisjoint(trained)
    for file in (0, 1):
        counts = [sum(row_file == file for row_file, _ in rows) for rows in (quarter, half, full)]
        assert counts[:2] == pytest.approx([counts[2] / 4, counts[2] / 2], abs=2)
    assert list_rows(load_config(TrainConfig, training, {"run.seed": 4}), tmp_path)[1] != held_out


def test_the_trials_select_their_weights_as_the_training_does(tiny_model_dir: Path, tmp_path: Path) -> None:
    training = TRAINING | {"model.path": str(tiny_model_dir), "run.dir": str(tmp_path / "run")}
    training |= {"checkpoint.metric": "train/loss", "checkpoint.mode": "max", "training.resume": "auto"}
    selections = {(trial.checkpoint.metric, trial.checkpoint.mode) for trial in build_trials(training, {})}
    assert selections == {("train/loss", "max")}


def test_only_a_changed_selection_is_in_the_fingerprint(tiny_model_dir: Path) -> None:
    training = TRAINING | {"model.path": str(tiny_model_dir)}
    plain = compute_settings_fingerprint(load_config(TrainConfig, training))["data"]
    changed = load_config(TrainConfig, training, {"data.train_ratio": 0.5, "data.split_seed": 0})
    assert compute_settings_fingerprint(changed)["data"].items() - plain.items() == {
        ("train_ratio", 0.5),
        ("split_seed", 0),
    }
    assert plain.keys().isdisjoint(("train_ratio", "split_seed"))


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        ({"data.eval_ratio": None}, "needs held-out rows. Add data.eval_ratio=0.1"),
        ({"objective.name": "dpo"}, "which dpo does not train on. Use an ordinary sweep"),
        ({"training.max_time_s": 60}, "Add training.max_time_s=null"),
        ({"model.revision": "v1"}, "Download this revision"),
        ({"scheduler": "asha"}, "scheduler: cannot be set for a learning curve"),
        ({"space": {"lora.rank": {"choice": [4]}}}, "space: cannot be set for a learning curve"),
    ],
)
def test_trainings_without_a_meaningful_curve_are_refused(overrides: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        load_sweep(TRAINING, overrides, learning_curve=True)


def test_a_dry_run_lists_the_trials_and_writes_nothing(
    tiny_model_dir: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    rows = write_rows(tmp_path / "rows.jsonl", [("q", "a")])
    training = {"model.path": str(tiny_model_dir), "data.train": rows, "data.max_seq_len": 64}
    (tmp_path / "run.yaml").write_text(to_yaml(TRAINING | training | {"run.storage_path": str(tmp_path)}))
    assert main(["sweep", "--learning-curve", str(tmp_path / "run.yaml"), "run.seed=5", "--dry-run"]) == 0
    assert capsys.readouterr().out.splitlines() == [
        f"folder          {tmp_path}/runs/mine-learning-curve",
        "trials          4, by eval/loss (min)",
        "trial 0         data.train_ratio=0.25",
        "trial 1         data.train_ratio=0.5",
        "trial 2         data.train_ratio=1 run.seed=5",
        "trial 3         data.train_ratio=1 run.seed=6",
    ]
    assert not (tmp_path / "runs").exists()
