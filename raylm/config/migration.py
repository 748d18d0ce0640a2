"""Translates other tools' configuration keys to raylm's settings.

Configuration files of Axolotl, LLaMA-Factory, TRL and ms-swift are recognized as a whole. migration.yaml is the only
list of their keys: the tables of docs/from-TOOL.md are generated from it. A key is never matched by its name alone,
because the same name can have another meaning (`stage`, `model`, `adapter`).
"""

import re
from collections.abc import Mapping
from functools import cache
from pathlib import Path

import yaml

from raylm.errors import ConfigError

SERVER_ONLY = {"speculation": "Set engine.speculative_config."}
"""Setting of `raylm serve` -> what to set instead in other commands that have an `engine`."""

TOOLS = ("Axolotl", "LLaMA-Factory", "TRL", "ms-swift")
SETTING = re.compile(r"`([a-z]+(?:\.[a-z_]+)+)(?:=([^`]+))?`")
"""A setting of `raylm train` in the advice of a row: its dotted key and, if there is one, its value."""
_ABBREVIATIONS = {"epochs": "training.num_epochs", "r": "lora.rank"}
"""Frequent names that are not keys of any of the tools."""


def refuse_other_tool(tree: Mapping[str, object], where: str) -> None:
    """Raises ConfigError if a training configuration is that of another tool.

    The message lists each of its keys, with raylm's settings or as not known.

    where: source of the tree, for the message.
    """
    tool = _detect_tool(tree)
    if tool is None:
        return
    advice = read_advice_by_key(tool)
    known = [key for key in tree if key in advice]
    unknown = [str(key) for key in tree if key not in advice]
    width = max(map(len, known))
    lines = [f"is a configuration of {tool}. Write a new one with the settings of raylm:"]
    lines += [f"  {key.ljust(width)}  {advice[key].replace('`', '')}" for key in known]
    if unknown:
        lines.append(f"Not known: {', '.join(unknown)}.")
    lines.append(f"{get_page_path(tool)} describes the differences and more settings.")
    raise ConfigError(where, "\n".join(lines))


def find_counterpart(name: str) -> str | None:
    """Returns the dotted key of `raylm train` that corresponds to a key of any of the tools, or None."""
    for tool in TOOLS:
        setting = SETTING.search(read_advice_by_key(tool).get(name, ""))
        if setting:
            return setting[1]
    return _ABBREVIATIONS.get(name)


def get_page_path(tool: str) -> str:
    """Returns the path of the documentation page of a tool, relative to the repository."""
    return f"docs/from-{tool.lower()}.md"


def read_tool_table(tool: str) -> dict[str, str]:
    """Returns the table of a tool: keys, with commas between -> advice in Markdown."""
    tables = _read_tables()
    return tables[tool] | tables["all"]


def read_advice_by_key(tool: str) -> dict[str, str]:
    """Returns the advice in Markdown for each key of a tool."""
    return {key: advice for keys, advice in read_tool_table(tool).items() for key in keys.split(", ")}


@cache
def _read_tables() -> dict[str, dict[str, str]]:
    tables: dict[str, dict[str, str]] = yaml.safe_load(Path(__file__).with_suffix(".yaml").read_text(encoding="utf-8"))
    return tables


def _detect_tool(tree: Mapping[str, object]) -> str | None:
    """Returns the tool whose configuration has these keys. None if it is none of them, or has raylm's sections."""
    if "data" in tree or isinstance(tree.get("model"), Mapping):
        return None
    if "base_model" in tree:
        return "Axolotl"
    if "model_name_or_path" in tree:
        return "LLaMA-Factory" if tree.keys() & {"stage", "finetuning_type", "dataset", "template"} else "TRL"
    if "model" in tree and tree.keys() & {"train_dataset", "model_class", "peft_config"}:
        return "LLaMA-Factory"  # its second format, "v1"
    if "model" in tree and tree.keys() & {"dataset", "tuner_type", "train_type", "rlhf_type"}:
        return "ms-swift"
    return None
