"""docs/from-lmflow.md has everything in LMFlow's README, and a test runs each feature."""

import ast
import re
import shlex
from pathlib import Path

import pytest
import yaml

from raylm.cli import parse
from raylm.config.load import load_config
from raylm.config.serving import ServeConfig
from raylm.config.train import TrainConfig
from raylm.data.templates.presets import PRESETS
from raylm.errors import ConfigError
from raylm.optim.registry import OPTIMIZERS
from tests.e2e.documentation import ROOT, read_commands, read_files
from tests.e2e.lmflow.folder import PAGE
from tests.e2e.lmflow.readme import OPTIONS, SCRIPTS, TEMPLATES, TOPICS, read_optimizers
from tests.e2e.lmflow.shell import COMMANDS

TEXT = PAGE.read_text()
ROWS = [line for line in TEXT.splitlines() if line.startswith("| ")]
MODEL = {"training.method": "full", "model": {"path": "m"}, "data": {"train": "d"}}
REWARDS = "rollout.rewards=rewards.py:f"
NOT_RUN = {
    "git clone, conda create, conda install mpi4py, pip install -e .": "needs a package index; CI starts with it",
    "wandb login": "needs an account at W&B",
    "download.sh alpaca": "needs the Hugging Face Hub",
    "FlashAttention": "needs a GPU",
}
"""The commands that no test of this folder runs, with the reason."""
TESTED_ELSEWHERE = {
    "run_chatbot.sh": "inference/test_chat.py::test_a_run_replies_like_transformers",
    "chatbot_gradio.py": "serving/test_observed_options.py::test_an_adapter_chats_with_the_template_from_a_file",
    "position interpolation at inference": "inference/test_rope.py::test_generation_has_the_scaled_positions",
    "speculative_decoding": "serving/test_speculation.py::test_greedy_completions_are_those_without_speculation",
}
"""Commands that would each start another server, and the test that runs their feature on a shared one."""


def list_covered() -> set[str]:
    """Returns the names in all `@covers`."""
    names = set()
    for path in Path(__file__).parent.glob("test_*.py"):
        module = ast.parse(path.read_text())
        constants = {ast.unparse(node.targets[0]): node.value for node in module.body if isinstance(node, ast.Assign)}
        for node in ast.walk(module):
            if isinstance(node, ast.Call) and ast.unparse(node.func) == "covers":
                names |= {ast.literal_eval(constants.get(ast.unparse(name), name)) for name in node.args}
    return names


def find_untested(page: Path) -> list[str]:
    """Returns the commands that have neither a test nor a reason. Of several with one name, only the last is run."""
    commands = read_commands(page)
    lines = {command.comment: command.line for command in commands}
    tested = [lines[name] for name in list_covered() | set(NOT_RUN) | set(TESTED_ELSEWHERE)]
    inline = re.findall(r"`(raylm [^`]+)`", page.read_text())
    untested = [command.line for command in commands if command.line not in tested]
    return untested + [text for text in inline if not any(line.startswith(text) for line in tested)]


def list_settings() -> list[str]:
    """Returns the settings `a.b=c` outside of commands. Values in capitals are placeholders."""
    found = re.findall(r"`([a-z_]+(?:\.[a-z_]+)+=[^`]*)`", TEXT)
    return sorted({item for item in found if not item.partition("=")[2].isupper()})


def test_each_command_is_run_or_has_a_reason() -> None:
    assert find_untested(PAGE) == []
    assert not list_covered() & {*NOT_RUN, *TESTED_ELSEWHERE}
    assert set(re.findall(r"^```(\w+)", TEXT, re.MULTILINE)) == {"bash", "yaml", "jinja"}


@pytest.mark.parametrize("command", TESTED_ELSEWHERE)
def test_a_feature_that_is_tested_elsewhere_still_has_its_test(command: str) -> None:
    file, name = TESTED_ELSEWHERE[command].split("::")
    assert f"def {name}(" in (ROOT / "tests" / file).read_text()


@pytest.mark.parametrize(
    "text",
    [
        "```bash\n# a new script\nraylm runs\n```",
        "```bash\nraylm runs\n```",
        "```bash\n# run_finetune.sh\nraylm runs\n```",
        "| a new script | `raylm runs` |",
    ],
)
def test_a_new_command_would_be_seen(text: str, tmp_path: Path) -> None:
    (tmp_path / "page.md").write_text(f"{text}\n{TEXT}")
    assert find_untested(tmp_path / "page.md") == ["raylm runs"]


@pytest.mark.parametrize("word", [*SCRIPTS, *OPTIONS, *TOPICS])
def test_what_lmflow_has_is_above_a_command_or_in_a_table(word: str) -> None:
    assert word in "\n".join([*COMMANDS, *(row.split("|")[1] for row in ROWS)])


def test_every_template_of_lmflow_is_a_preset() -> None:
    assert all(f"`{name}`" in TEXT for name in TEMPLATES)
    assert set(TEMPLATES) <= set(PRESETS)


def test_every_optimizer_of_lmflow_is_a_row_of_the_table() -> None:
    assert len(set(read_optimizers())) == 23  # as many as LMFlow's README lists
    assert set(read_optimizers()) <= set(OPTIMIZERS)


@pytest.mark.parametrize("name", [name for name in NOT_RUN if COMMANDS[name].startswith("raylm train")])
def test_a_training_that_is_not_run_has_valid_settings(name: str) -> None:
    options = parse(shlex.split(COMMANDS[name])[1:])
    load_config(TrainConfig, yaml.safe_load(read_files(PAGE)[options.config]), options.overrides)


@pytest.mark.parametrize("item", list_settings())
def test_a_setting_of_a_table_is_valid(item: str) -> None:
    """For a training or a server. Settings of a method or strategy are tested together with it."""
    belongs = {"lisa": ["training.method=lisa"], "lora": ["training.method=lora"]}
    belongs["rollout"] = ["objective.name=raft", REWARDS]
    belongs["deepspeed"] = ["training.strategy=deepspeed"]
    section = item.partition(".")[0]
    if section == "engine":
        load_config(ServeConfig, {"model": "m"}, [item])
        return
    load_config(TrainConfig, MODEL, [*belongs.get(section, []), *_together(item), item])


def _together(item: str) -> list[str]:
    """Returns the settings that a setting needs."""
    return {
        "objective.name=online_dpo": [REWARDS],
        "metrics.wandb.mode=offline": ["metrics.report_to=[wandb]"],
        "training.eval_interval_steps=50": ["data.eval=e"],
    }.get(item, [])


@pytest.mark.parametrize(
    "key", sorted(set(re.findall(r"`((?:data|lora|metrics|optimizer|deepspeed)\.[a-z_]+)`", TEXT)))
)
def test_a_key_without_a_value_exists(key: str) -> None:
    section, _, name = key.partition(".")
    assert name in type(getattr(load_config(TrainConfig, MODEL), section)).model_fields


def test_a_wrong_setting_would_be_seen() -> None:
    assert len(list_settings()) >= 40
    with pytest.raises(ConfigError):
        load_config(TrainConfig, MODEL, ["lisa.activated_layers=1"])
