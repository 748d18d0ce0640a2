"""All checks of the sweeps in tune/, with a tiny model and the example data."""

from pathlib import Path

import pytest

from raylm.config.load import load_config
from raylm.config.sweep import SweepConfig
from raylm.config.yaml_files import to_yaml
from raylm.optim.registry import OPTIMIZERS
from raylm.training.resolve import resolve
from raylm.tuning.datasets import SweepData
from raylm.tuning.run import outline_sweep
from raylm.tuning.sweep_dir import SweepDir
from raylm.tuning.trial_configs import TrialConfigs
from tests.support.tiny_model import build_tiny_model

pytestmark = pytest.mark.integration

ROOT = Path(__file__).parents[2]
RECIPES = sorted((ROOT / "tune").glob("*.yaml"))
TRIALS = {"dpo": 9, "grpo": 6, "learning_curve": 9, "lisa": 9, "lora": 12, "optimizers": 138}


DATA = {"optimizers": "words_answers", "dpo": "brief", "grpo": "words"}


@pytest.fixture(scope="module")
def tiny(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_tiny_model(tmp_path_factory.mktemp("tiny") / "model", max_position_embeddings=512, num_hidden_layers=4)


@pytest.mark.parametrize("path", RECIPES, ids=lambda path: path.stem)
def test_every_recipe_passes_the_dry_run(
    path: Path, tiny: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(ROOT)
    overrides = {
        "set.model.path": str(tiny),
        "set.data.train": f"examples/data/{DATA.get(path.stem, 'identity')}.json",
        "set.data.cache": False,
        "output": str(tmp_path / "sweep"),
    }
    outline = outline_sweep(load_config(SweepConfig, path, overrides))
    assert outline.trials == TRIALS[path.stem]
    assert outline.metric.startswith("eval/")
    assert len(outline.first) == min(8, outline.trials)
    assert not (tmp_path / "sweep").exists()


def test_the_optimizer_recipe_covers_all_optimizers_and_starts_in_their_suggested_ranges(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.chdir(ROOT)
    monkeypatch.setattr("raylm.tuning.space._read_width", lambda model, revision: 4096)
    config = load_config(SweepConfig, ROOT / "tune/optimizers.yaml")
    points = TrialConfigs(config, SweepDir(Path("sweep"))).build_grid()
    assert len({point["optimizer.name"] for point in points}) == 23
    for point in points:
        low, high = OPTIMIZERS[point["optimizer.name"]].learning_rates
        assert low <= point["optimizer.learning_rate"] <= high


def test_learning_curve_trials_share_their_validation_set_and_never_stop_early(tiny: Path, tmp_path: Path) -> None:
    base = {
        "model": {"path": str(tiny)},
        "data": {"train": str(ROOT / "examples/data/identity.json"), "eval_ratio": 0.1, "max_seq_len": 512},
        "training": {"num_epochs": 2, "evals_per_epoch": 1, "early_stopping_patience": 1},
    }
    (tmp_path / "run.yaml").write_text(to_yaml(base))
    overrides = [f"base={tmp_path}/run.yaml", f"data.eval={ROOT}/examples/data/identity_eval.json", "data.sample=0.8"]
    config = load_config(SweepConfig, ROOT / "tune" / "learning_curve.yaml", overrides)
    trial_configs = TrialConfigs(config, SweepDir(tmp_path / "sweep"))
    trials = [trial_configs.build(0, point) for point in trial_configs.build_grid()]
    assert config.scheduler.name == "none"
    assert {trial.training.early_stopping_patience for trial in trials} == {None}

    datasets = SweepData(trial_configs.check(), tmp_path)
    validation_digests = set()
    trained = {}
    for trial in trials:
        data = datasets.load({}, resolve(trial), tmp_path / "trial", tmp_path)
        assert data.evaluation
        validation_digests.add(data.evaluation.compute_digest())
        trained[trial.data.train_ratio, trial.run.seed] = set(data.table.stored["index"].to_pylist())
    assert len(validation_digests) == 1
    assert all(trained[0.25, seed] < trained[0.5, seed] < trained[1, seed] for seed in (0, 1, 2))
