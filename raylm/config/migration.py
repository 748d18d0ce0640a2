"""Translates names that raylm does not accept: its own former names, and the keys of other tools.

A former name is an error that gives the new name. It is no alias, so each setting has one name in all files.

Configuration files of Axolotl, LLaMA-Factory, TRL and ms-swift are recognized as a whole. migration.yaml is the only
list of their keys: the tables of docs/from-TOOL.md are generated from it. A key is never matched by its name alone,
because the same name can have another meaning (`stage`, `model`, `adapter`).
"""

import re
from collections.abc import Collection, Mapping
from functools import cache
from pathlib import Path
from typing import TypeVar

from raylm.errors import ConfigError

FORMER_NAMES = {
    # settings of raylm train
    "data.eval_share": "data.eval_ratio",
    "data.max_bad_share": "data.max_bad_ratio",
    "data.template_kwargs": "data.chat_template_kwargs",
    "data.window_tokens": "data.window_bytes",
    "lora.new_rows": "lora.trainable_tokens",
    "metrics.sinks": "metrics.report_to",
    "objective.centering": "objective.center_rewards_coefficient",
    "objective.mask_truncated": "objective.mask_truncated_completions",
    "objective.ratio": "objective.importance_sampling_level",
    "objective.refill": "objective.dynamic_sampling",
    "rollout.max_age": "rollout.max_staleness",
    "rollout.max_unscored_share": "rollout.max_unscored_ratio",
    "rollout.samples": "rollout.num_generations",
    "rollout.steps_per_round": "rollout.steps_per_generation",
    "schedule.decay_share": "schedule.decay_ratio",
    # settings of other commands
    "concurrency": "max_concurrent_trials",
    "drain_timeout_s": "graceful_shutdown_timeout_s",
    "max_adapter_rank": "max_lora_rank",
    "max_adapters": "max_loras",
    "sample_answers": "sample_completions",
    "structured": "structured_outputs",
    "template_kwargs": "chat_template_kwargs",
    "tool_parser": "tool_call_parser",
    # keys of evaluation tasks
    "tasks.NAME.num_examples": "tasks.NAME.num_fewshot",
    "tasks.NAME.program": "tasks.NAME.code",
    # values
    "metrics=nll_per_answer": "metrics=nll_per_completion",
    "objective.average=answers": "objective.average=sequences",
    "objective.importance_sampling_level=answer": "objective.importance_sampling_level=sequence",
    "training.method=new_rows": "training.method=trainable_tokens",
    # metrics
    "eval/answer_tokens": "eval/completions/mean_length",
    "eval/chosen_reward": "eval/rewards/chosen",
    "eval/margin": "eval/rewards/margins",
    "eval/rejected_reward": "eval/rewards/rejected",
    "train/answer_tokens": "train/completions/mean_length",
    "train/chosen_reward": "train/rewards/chosen",
    "train/clipped": "train/clip_ratio",
    "train/flat_prompts": "train/frac_reward_zero_std",
    "train/margin": "train/rewards/margins",
    "train/rejected_reward": "train/rewards/rejected",
    "train/sampler_gap": "train/sampling_logp_difference",
    "train/truncated": "train/completions/clipped_ratio",
    # functions of the SDK
    "raylm.push": "raylm.push_to_hub",
}
"""Former name -> current name, as users write them."""
SERVER_ONLY = {"speculation": "Set engine.speculative_config."}
"""Setting of `raylm serve` -> what to set instead in other commands that have an `engine`."""
OTHER_FORMAT_PROBLEM = "was written by another version of raylm, in a format that this version cannot read."
OTHER_FORMAT_REMEDY = "Use that version, or start again in a new folder. Exported models can still be used."
"""The error for runs, checkpoints and sweeps of another format. They store the names of settings and metrics."""

TOOLS = ("Axolotl", "LLaMA-Factory", "TRL", "ms-swift")
SETTING = re.compile(r"`([a-z]+(?:\.[a-z_]+)+)(?:=([^`]+))?`")
"""A setting of `raylm train` in the advice of a row: its dotted key and, if there is one, its value."""
_ABBREVIATIONS = {"epochs": "training.num_epochs", "r": "lora.rank"}
"""Frequent names that are not keys of any of the tools."""
MetricT = TypeVar("MetricT", bound=str | None)


def describe_renaming(new_name: str) -> str:
    """Returns the remedy of an error about a former name."""
    return f"It has been renamed to {new_name}."


def find_renamed_key(name: str, known: Collection[str]) -> str | None:
    """Returns the current name of a former setting, or None. Both are the last part of a dotted key.

    known: the current names in the same section. Other sections may never have had the setting.
    """
    for former_key, new_key in FORMER_NAMES.items():
        new_name = new_key.rpartition(".")[2]
        if former_key.rpartition(".")[2] == name and new_name in known:
            return new_name
    return None


def refuse_former_metric(metric: MetricT) -> MetricT:
    """Validates a setting that names a metric. Raises ValueError for a former name."""
    if isinstance(metric, str) and "/" in metric and metric in FORMER_NAMES:
        raise ValueError(f"{metric} has been renamed to {FORMER_NAMES[metric]}")
    return metric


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
    import yaml  # not at the top, because `raylm.__getattr__` imports this module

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
