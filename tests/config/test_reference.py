"""The configuration reference and suggestions for unknown settings."""

import re
import textwrap
from pathlib import Path

import pytest

from raylm.config.conflicts import CONFLICTS
from raylm.config.load import load_config
from raylm.config.reference import COMMAND_CONFIGS, explain_setting, iter_settings
from raylm.config.train import TrainConfig
from raylm.errors import ConfigError

PAGE = Path(__file__).parents[2] / "docs" / "configuration.md"
INTRODUCTION = """\
# Configuration reference

This page lists every setting by command. Pass them as `key=value`, such as `lora.rank=32`, or in YAML for
commands that take a configuration file. To look one up in your terminal, run `raylm config explain KEY`.
A setting whose default is `null` accepts `null` as well as its type."""
HEADER = "| setting | type | default | description |\n|---|---|---|---|"
MIN_SHARED = 3
"""Fewer shared settings are easier to read in place than behind a link."""
MAX_LISTED = 20
"""More shared settings aren't named if the section has every setting of the earlier table."""


def reference() -> str:
    """Returns docs/configuration.md."""
    lines = [INTRODUCTION]
    printed: dict[str, tuple[str, dict[str, str]]] = {}
    originals: dict[tuple[str, ...], str] = {}
    for command, kind in COMMAND_CONFIGS.items():
        blocks: dict[str, list[str]] = {"": [f"## `raylm {command}`"]}
        repeats = []
        for section, rows in list_rows(kind).items():
            title = section or f"raylm {command}"
            if anchor := originals.get(tuple(rows.values())):
                repeats.append(f"[`{section}`](#{anchor})")
                continue
            originals[tuple(rows.values())] = make_anchor(title)
            own, sentences = refer_to_shared(rows, printed)
            block = blocks.setdefault(section, [f"### `{section}`"])
            block += ["\n".join([HEADER, *own.values()])] if own else []
            block += map(wrap, sentences)
            printed.setdefault(make_anchor(title), (title, own))
        if kind is TrainConfig:
            blocks["conflicts"] = ["### Conflicts", list_conflicts()]
        if repeats:
            blocks[""].append(wrap(f"Shared sections: {', '.join(repeats)}."))
        lines += [paragraph for block in blocks.values() for paragraph in block]
    return "\n\n".join(lines) + "\n"


def list_conflicts() -> str:
    excluded: dict[str, list[str]] = {}
    for conflict in CONFLICTS:
        excluded.setdefault(str(conflict.first), []).append(f"`{conflict.second}`")
    rows = [f"| `{feature}` | {', '.join(others)} |" for feature, others in excluded.items()]
    return "\n".join(["| setting | can't be combined with |", "|---|---|", *rows])


def make_anchor(title: str) -> str:
    return re.sub(r"[^\w-]", "", title.replace(" ", "-"))


def wrap(text: str) -> str:
    return textwrap.fill(text, 120, break_on_hyphens=False)


def list_rows(kind: type) -> dict[str, dict[str, str]]:
    """Returns section -> setting -> its row in the table."""
    sections: dict[str, dict[str, str]] = {}
    for setting in iter_settings(kind):
        parent, _, name = setting.key.rpartition(".")
        type_name = setting.type.removesuffix(" or `null`") if setting.default == "null" else setting.type
        cells = (f"`{name}`", type_name, f"`{setting.default}`" if setting.default else "required", setting.text)
        if setting.type != "section":
            row = " | ".join(cell.replace("|", "\\|") for cell in cells)
            sections.setdefault(parent, {})[name] = f"| {row} |"
    return sections


def refer_to_shared(rows: dict[str, str], printed: dict) -> tuple[dict[str, str], list[str]]:
    """Returns the rows to print, and sentences that link the others to the earlier tables that have them."""
    sentences = []
    present = set(rows)
    for anchor, (title, earlier) in printed.items():
        shared = [name for name, row in rows.items() if earlier.get(name) == row]
        if len(shared) >= MIN_SHARED:
            names = ", ".join(f"`{name}`" for name in shared)
            if len(shared) > MAX_LISTED and present >= set(earlier):
                names = "all of its other settings"
            sentences.append(f"Shared with [`{title}`](#{anchor}): {names}.")
            rows = {name: row for name, row in rows.items() if name not in shared}
    return rows, sentences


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
