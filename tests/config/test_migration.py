"""The message about a configuration of another tool, and the pages that are generated from the same table."""

import re
from pathlib import Path

import pytest
import yaml

import raylm
from raylm.config.load import check_key, load_config
from raylm.config.migration import SETTING, TOOLS, get_page_path, read_advice_by_key, read_tool_table
from raylm.config.names import find_field
from raylm.config.sweep import SweepConfig
from raylm.config.train import TrainConfig
from raylm.errors import ConfigError
from raylm.tuning.trial_configs import read_base

ROOT = Path(__file__).parents[2]
TABLE = re.compile(r"(^\|.*\n)+", re.MULTILINE)
FILES = [
    ("Axolotl", "{base_model: m, datasets: [{path: a}], optimizer: adamw_torch, fsdp_config: {a: 1}, wandb_name: }"),
    ("LLaMA-Factory", "{model_name_or_path: m, stage: sft, mask_history: true, deepspeed: {train_batch_size: 1}}"),
    ("LLaMA-Factory", "{model: m, train_dataset: a.yaml, peft_config: {name: lora}}"),
    ("TRL", "{model_name_or_path: m, dataset_name: d, lora_r: 8, seed: 1}"),
    ("ms-swift", "{model: m, dataset: [a], tuner_type: lora, system: Be brief.}"),
]


def refusal(text: str, folder: Path, *overrides: str) -> list[str]:
    """Returns the lines of the error for a file with this text."""
    (folder / "other.yaml").write_text(text)
    with pytest.raises(ConfigError) as caught:
        load_config(TrainConfig, folder / "other.yaml", overrides)
    return str(caught.value).splitlines()


@pytest.mark.parametrize(("tool", "text"), FILES)
def test_every_key_of_a_file_is_in_one_of_the_two_lists(tool: str, text: str, tmp_path: Path) -> None:
    """`train` is also the name of a setting of raylm, with another meaning."""
    with_unknown_keys = text.removesuffix("}") + ", kernels: {a: b}, train: {gpus: 4}, plugins: [], 7: x}"
    first, *translated, unknown, last = refusal(with_unknown_keys, tmp_path)
    assert f"is a configuration for {tool}." in first
    assert [line.split()[0] for line in translated] == list(yaml.safe_load(text))
    assert unknown == "Not recognized: kernels, train, plugins, 7."
    assert last.startswith(get_page_path(tool))


@pytest.mark.parametrize("override", ["output=a", "model.path=m", "data.train=a", "optimizer.learning_rate=1e-4"])
def test_overrides_do_not_change_the_message(override: str, tmp_path: Path) -> None:
    text = "{base_model: m, optimizer: adamw_torch}"
    assert refusal(text, tmp_path, override) == refusal(text, tmp_path)


def test_the_message_says_how_values_change(tmp_path: Path) -> None:
    text = "{model_name_or_path: m, stage: sft, mask_history: true, gradient_accumulation_steps: 2}"
    assert refusal(text, tmp_path)[3:5] == [
        "  mask_history                 true: data.loss_on=last_assistant",
        "  gradient_accumulation_steps  training.global_batch_size = this value × batch size per device × devices",
    ]


def test_the_message_says_what_batches_and_micro_batches_count(tmp_path: Path) -> None:
    micro_batch, packing = refusal("{base_model: m, micro_batch_size: 2, sample_packing: true}", tmp_path)[2:4]
    assert "micro_batch_tokens, which counts tokens; training.global_batch_size sets the examples" in micro_batch
    assert "Always on, up to training.micro_batch_tokens per micro-batch" in packing


@pytest.mark.parametrize("text", ["{model: {path: m}, dataset: a}", "{model: m, data: {train: a}, dataset: a}"])
def test_a_file_with_sections_of_raylm_is_not_one_of_another_tool(text: str, tmp_path: Path) -> None:
    assert "unknown key dataset. Did you mean data?" in "\n".join(refusal(text, tmp_path))


def test_the_base_of_a_sweep_is_recognized_too(tmp_path: Path) -> None:
    (tmp_path / "base.yaml").write_text("base_model: m")
    sweep = {"base": str(tmp_path / "base.yaml"), "space": {"lora.rank": {"choice": [4, 8]}}, "search.name": "grid"}
    with pytest.raises(ConfigError, match=r"base\.yaml: is a configuration for Axolotl"):
        read_base(load_config(SweepConfig, sweep))


@pytest.mark.parametrize("tool", [*TOOLS, "Ray Train"])
def test_each_key_has_one_row_with_valid_settings(tool: str) -> None:
    rows = read_tool_table(tool)
    assert sum(len(keys.split(", ")) for keys in rows) == len(read_advice_by_key(tool))
    for keys, advice in rows.items():
        for setting, value in SETTING.findall(advice):
            assert find_field(TrainConfig, setting), f"{keys}: {setting}"
            if value not in ("", "FILE"):
                check_key(TrainConfig, setting, keys, yaml.safe_load(value))


@pytest.mark.parametrize("tool", TOOLS)
def test_the_message_points_to_the_tools_section(tool: str) -> None:
    path, anchor = get_page_path(tool).split("#")
    assert f"\n## {anchor}\n" in (ROOT / path).read_text(encoding="utf-8").lower()


def test_the_guides_tables_match_the_message(request: pytest.FixtureRequest) -> None:
    """Only TRL gets its own table, because its users often have a script rather than a file to translate."""
    source = yaml.safe_load((ROOT / "raylm/config/migration/keys.yaml").read_text(encoding="utf-8"))
    expected = []
    for name, header in (("TRL", "TRL"), ("all", "Argument")):
        entries = source[name].items()
        same = {keys: advice for keys, advice in entries if re.fullmatch(rf"`\w+\.{keys}`", advice)}
        rows = [f"| `{keys.replace(', ', '`, `')}` | {advice} |\n" for keys, advice in entries if keys not in same]
        rows.append(f"| Same name as in raylm | {', '.join(same.values())} |\n")
        expected.append(f"| {header} | raylm |\n|---|---|\n{''.join(rows)}")
    page = ROOT / "docs/migrating.md"
    if request.config.getoption("--write-docs"):
        remaining = iter(expected)
        page.write_text(TABLE.sub(lambda _: next(remaining), page.read_text(encoding="utf-8")), encoding="utf-8")
    tables = [match[0] for match in TABLE.finditer(page.read_text(encoding="utf-8"))]
    assert tables == expected, "run: pytest tests/config/test_migration.py --write-docs"


@pytest.mark.parametrize(
    ("setting", "advice"), [("beta=0.04", "kl_weight=0.04"), ("log_completions=true", "raylm explain")]
)
def test_trls_grpo_arguments_get_their_counterpart(setting: str, advice: str) -> None:
    with pytest.raises(ConfigError, match=advice):
        load_config(TrainConfig, None, ["model=m", "data=d.json", "objective=grpo", "rewards=r.py:f", setting])


@pytest.mark.parametrize("name", ["ChatConfig", "GenerateConfig", "EvaluateConfig", "ScoreConfig", "ServeConfig"])
def test_every_command_takes_lmflows_prompt_structure(name: str) -> None:
    config_class = getattr(raylm, name)
    settings = [f"{key}=a.jsonl" for key in ("data", "output") if key in config_class.model_fields]
    assert (
        load_config(config_class, "m", [*settings, r"template=Q: {input_text}\nA:"]).template == "Q: {input_text}\nA:"
    )
    if "stop" in config_class.model_fields:
        with pytest.raises(ConfigError, match=r"\bstop\?"):
            load_config(config_class, "m", [*settings, "end_string=#"])


@pytest.mark.parametrize("keyword", [key for key in read_tool_table("Ray Train") if key not in read_tool_table("TRL")])
def test_a_keyword_of_ray_train_gets_the_cluster_guides_advice(keyword: str) -> None:
    from ray import train

    values = {
        "scaling_config": train.ScalingConfig(num_workers=2),
        "run_config": train.RunConfig(name="a"),
        "failure_config": train.FailureConfig(max_failures=1),
        "checkpoint_config": train.CheckpointConfig(num_to_keep=1),
        "datasets": {"train": [{"text": "a"}]},
        "train_loop_config": {"lr": 1e-4},
    }
    advice = read_tool_table("Ray Train")[keyword]
    assert f"| {advice} |" in (ROOT / "docs/cluster.md").read_text(encoding="utf-8")
    with pytest.raises(ConfigError) as caught:
        raylm.train(model="org/m", data="d.jsonl", **{keyword: values[keyword]})
    (fault,) = caught.value.faults
    assert fault.where == keyword
    assert advice.replace("`", "") in fault.remedy
