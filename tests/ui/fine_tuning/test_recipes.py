"""The recipes of `raylm ui` are those of examples/recipes."""

from pathlib import Path

from raylm.config.base import flatten_settings
from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.ui.fine_tuning.recipes import MODEL_RECIPES, build_recipe_settings


def test_the_table_has_the_models_and_settings_of_the_examples() -> None:
    examples = [
        load_config(TrainConfig, path) for path in (Path(__file__).parents[3] / "examples/recipes").glob("*.yaml")
    ]
    examples = [example for example in examples if example.cluster.max_workers == 1 and not example.rollout]
    assert {example.model.path for example in examples} == MODEL_RECIPES.keys()
    for example in examples:
        of_the_job = {"model.path": example.model.path, "data.train": example.data.train[0].path, "run": example.run}
        settings = {
            **of_the_job,
            "data.max_seq_len": example.data.max_seq_len,
            **build_recipe_settings(example.model.path, None),
        }
        config = load_config(TrainConfig, settings)
        assert flatten_settings(config, changed=True) == flatten_settings(example, changed=True)
