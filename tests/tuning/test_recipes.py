"""All checks of the sweeps in tune/, with a tiny model and the example data."""

from pathlib import Path

import pytest

from raylm.config.load import load_config
from raylm.config.sweep import SweepConfig
from raylm.optim.registry import OPTIMIZERS
from raylm.tuning.run import outline_sweep
from raylm.tuning.trial_configs import TrialConfigs, inline_base
from tests.tiny import build_tiny_model

ROOT = Path(__file__).parents[2]
RECIPES = sorted((ROOT / "tune").glob("*.yaml"))
TRIALS = {"dpo": 9, "grpo": 6, "lisa": 9, "lora": 12, "optimizers": 92, "optimizers_cpu": 46}


DATA = {"dpo": "brief", "grpo": "words"}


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
        "dir": str(tmp_path / "sweep"),
    }
    outline = outline_sweep(load_config(SweepConfig, path, overrides))
    assert outline.trials == TRIALS[path.stem]
    assert len(outline.first) == min(8, outline.trials)
    assert not (tmp_path / "sweep").exists()


def test_the_optimizer_recipe_covers_all_optimizers_with_their_suggested_ranges(
    tiny: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(ROOT)
    config = load_config(SweepConfig, ROOT / "tune" / "optimizers.yaml")
    points = TrialConfigs(inline_base(config), Path("sweep")).build_grid()
    assert len({point["optimizer.name"] for point in points}) == 23
    for point in points:
        low, high = OPTIMIZERS[point["optimizer.name"]].learning_rates
        assert low <= point["optimizer.learning_rate"] <= high
