"""Translates other tools' configuration keys to raylm's settings.

Axolotl, LLaMA-Factory, TRL and ms-swift files are recognized as a whole, never by a single key, because names like
`stage`, `model` and `adapter` mean different things in each tool. keys.yaml is the only list of their keys, and
the tables in docs/migrating.md are generated from it.
"""

import re
from collections.abc import Mapping
from functools import cache
from pathlib import Path

import yaml

from raylm.errors import ConfigError
from raylm.utils.formatting import quote_argument

TOOLS = ("Axolotl", "LLaMA-Factory", "TRL", "ms-swift")
SETTING = re.compile(r"`([a-z]+(?:\.[a-z_]+)+)(?:=([^`]+))?`")
"""Matches a `raylm train` setting in a row's advice: its dotted key and optional value."""
_ABBREVIATIONS = {"epochs": "`training.num_epochs`", "r": "`lora.rank`", "engine_kwargs": "`rollout.engine`"}
"""Frequent names that are not keys of any of the tools."""
_CLUSTER_FILES = {
    "applications": ("Ray Serve config", "serve deploy"),
    "apiVersion": ("Kubernetes manifest", "kubectl apply -f"),
    "head_start_ray_commands": ("Ray cluster config", "ray up"),
}
"""A key that gives away another program's file -> the kind of file, and the command that reads it."""


def refuse_cluster_file(tree: Mapping[str, object], path: str) -> None:
    """Raises ConfigError if a YAML file is meant for Ray's own commands or for Kubernetes."""
    for key, (kind, command) in _CLUSTER_FILES.items():
        if key in tree:
            raise ConfigError(path, f"is a {kind}, not raylm's settings.", f"Run `{command} {quote_argument(path)}`.")


def refuse_other_tool(tree: Mapping[str, object], where: str) -> None:
    """Raises ConfigError if a training configuration was written for another tool.

    The message gives raylm's equivalent for each key, or lists it as unrecognized.

    Args:
        where: Source of the tree, for the message.
    """
    tool = _detect_tool(tree)
    if tool is None:
        return
    advice = read_advice_by_key(tool)
    known = [key for key in tree if key in advice]
    unknown = [str(key) for key in tree if key not in advice]
    width = max(map(len, known))
    lines = [f"is a configuration for {tool}. Rewrite it with these raylm settings:"]
    lines += [f"  {key.ljust(width)}  {advice[key].replace('`', '')}" for key in known]
    if unknown:
        lines.append(f"Not recognized: {', '.join(unknown)}.")
    lines.append(f"{get_page_path(tool)} describes the differences and more settings.")
    raise ConfigError(where, "\n".join(lines))


def find_advice(name: str) -> str:
    """Returns what to write in `raylm train` for another tool's key, flag or keyword, in Markdown. Empty if no setting
    corresponds to it."""
    for tool in ("Ray Train", "LMFlow", *TOOLS):
        advice = read_advice_by_key(tool).get(name, "")
        if SETTING.search(advice):
            return advice
    return _ABBREVIATIONS.get(name, "")


def get_page_path(tool: str) -> str:
    """Returns the path of a tool's migration guide, relative to the repository."""
    return f"docs/migrating.md#{tool.lower()}"


def read_tool_table(tool: str) -> dict[str, str]:
    """Returns a tool's table: comma-separated keys -> advice in Markdown."""
    tables = _read_tables()
    return tables[tool] | tables["all"]


def read_advice_by_key(tool: str) -> dict[str, str]:
    """Returns the advice in Markdown for each key of a tool."""
    return {key: advice for keys, advice in read_tool_table(tool).items() for key in keys.split(", ")}


@cache
def _read_tables() -> dict[str, dict[str, str]]:
    tables: dict[str, dict[str, str]] = yaml.safe_load(
        Path(__file__).with_name("keys.yaml").read_text(encoding="utf-8")
    )
    return tables


def _detect_tool(tree: Mapping[str, object]) -> str | None:
    """Returns the tool whose configuration has these keys. None if it is none of them, or has raylm's sections."""
    if "data" in tree or "data.train" in tree or isinstance(tree.get("model"), Mapping):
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
