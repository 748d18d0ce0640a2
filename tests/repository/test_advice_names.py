"""The short names in advice, such as `method` for `training.method`, mean the same settings."""

from raylm.config.names import list_advised_names, qualify_name
from raylm.config.train import TrainConfig

NAMES = list_advised_names(TrainConfig)


def test_each_short_name_means_its_setting() -> None:
    assert (NAMES["training.method"], NAMES["optimizer.name"]) == ("method", "optimizer")
    for key, name in NAMES.items():
        assert qualify_name(TrainConfig, name, "value") == qualify_name(TrainConfig, key, "value")
