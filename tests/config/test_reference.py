"""The configuration reference and suggestions for unknown settings."""

from pathlib import Path

import pytest

from raylm.config.load import load_config
from raylm.config.reference import COMMAND_CONFIGS, explain_setting, iter_settings
from raylm.config.train import TrainConfig
from raylm.errors import ConfigError

PAGE = Path(__file__).parents[2] / "docs" / "configuration.md"


def reference() -> str:
    """Returns docs/configuration.md."""
    lines = [
        "# Configuration reference",
        "",
        "This page lists every setting by command. Pass them as `key=value`, such as `lora.rank=32`, or in YAML for",
        "commands that take a configuration file. To look one up in your terminal, run `raylm config explain KEY`.",
    ]
    for command, kind in COMMAND_CONFIGS.items():
        lines += ["", f"## `raylm {command}`"]
        sections: dict[str, list[str]] = {}
        for setting in iter_settings(kind):
            parent, _, name = setting.key.rpartition(".")
            cells = (f"`{name}`", setting.type, f"`{setting.default}`" if setting.default else "required", setting.text)
            if setting.type != "section":
                row = " | ".join(cell.replace("|", "\\|") for cell in cells)
                sections.setdefault(parent, []).append(f"| {row} |")
        for section, rows in sections.items():
            title = [f"### `{section}`", ""] if section else []
            lines += ["", *title, "| setting | type | default | description |", "|---|---|---|---|", *rows]
    return "\n".join(lines) + "\n"


def test_the_page_is_current(request: pytest.FixtureRequest) -> None:
    if request.config.getoption("--write-docs"):
        PAGE.write_text(reference(), encoding="utf-8")
    assert PAGE.read_text(encoding="utf-8") == reference(), "run: pytest tests/config/test_reference.py --write-docs"


def test_every_setting_has_a_description() -> None:
    missing = {
        f"{command}: {one.key}"
        for command, kind in COMMAND_CONFIGS.items()
        for one in iter_settings(kind)
        if not one.text
    }
    assert missing == set()


def test_a_setting_is_explained() -> None:
    assert explain_setting("optimizer.learning_rate").startswith(
        'optimizer.learning_rate (raylm train): number or `auto`, default "auto"'
    )
    assert explain_setting("learning_rate").startswith("optimizer.learning_rate (raylm train)")
    assert "fsdp.shard_size" in explain_setting("fsdp")
    with pytest.raises(ConfigError, match=r"Did you mean optimizer\.learning_rate\?"):
        explain_setting("optimizer.learning_rat")


@pytest.mark.parametrize(
    ("key", "suggested"),
    [
        ("optimizer.lr", "optimizer.learning_rate"),
        ("training.lr", "optimizer.learning_rate"),
        ("lora.r", "lora.rank"),
        ("predict_with_generate", "rollout.rewards"),
        ("epochs", "training.num_epochs"),
        ("data.max_length", "data.max_seq_len"),
        ("training.micro_batch_size", "training.micro_batch_tokens"),
        ("training.per_device_train_batch_size", "training.micro_batch_tokens"),
        ("data.packing", "training.micro_batch_tokens"),
    ],
)
def test_names_of_other_tools_are_understood(key: str, suggested: str) -> None:
    with pytest.raises(ConfigError, match=rf"unknown key {key}\. (Did you mean|In raylm:) .*{suggested}"):
        load_config(TrainConfig, {"model.path": "x", "data.train": "y"}, {key: 1})
