from pathlib import Path

import pytest
import yaml

from raylm.config.evaluation import TaskFile
from raylm.config.generate import GenerateConfig
from raylm.config.load import dump_yaml, load_config
from raylm.config.sweep import SweepConfig
from raylm.config.train import TrainConfig
from raylm.errors import ConfigError

BASE = {"training.method": "full", "model": {"path": "model"}, "data": {"train": "data.json"}}


def test_a_file_overrides_and_a_mapping_give_the_same_tree(tmp_path: Path) -> None:
    path = tmp_path / "c.yaml"
    path.write_text("model: {path: model}\ndata: {train: data.json}\ntraining: {method: full}\n")
    from_file = load_config(TrainConfig, path, ["optimizer.learning_rate=1e-4", "training.num_epochs=2"])
    from_mapping = load_config(TrainConfig, {**BASE, "optimizer.learning_rate": 1e-4}, {"training": {"num_epochs": 2}})
    assert from_file == from_mapping
    assert from_file.optimizer.learning_rate == 1e-4
    assert load_config(TrainConfig, from_file, ["run.seed=3"]).run.seed == 3


def test_a_value_with_a_hash_is_no_comment() -> None:
    overrides = ["data.template=###Human: {input_text}###Assistant:", "lora=null"]
    assert load_config(TrainConfig, BASE, overrides).data.template == "###Human: {input_text}###Assistant:"


def test_sections_merge_at_any_depth_and_mappings_are_replaced(tmp_path: Path) -> None:
    path = tmp_path / "c.yaml"
    path.write_text(
        "model: {path: m}\ndata: {train: d, role_map: {bot: user}}\nmetrics:\n  report_to: [wandb]\n"
        "  wandb: {mode: offline, entity: a}\n"
        "optimizer: {learning_rates: {embed: 1e-6}}\n"
    )
    config = load_config(
        TrainConfig,
        path,
        {"metrics": {"wandb": {"entity": "b"}}, "optimizer": {"learning_rates": {}}, "data.role_map": {"gpt": "user"}},
    )
    assert (config.metrics.wandb.mode, config.metrics.wandb.entity) == ("offline", "b")
    assert config.optimizer.learning_rates == {}
    assert config.data.role_map == {"gpt": "user"}
    line = ["metrics={wandb: {entity: b}}", "optimizer.learning_rates={layers.0: 0}", "data.role_map.gpt=assistant"]
    config = load_config(TrainConfig, path, line)
    assert (config.metrics.wandb.mode, config.metrics.wandb.entity) == ("offline", "b")
    assert config.optimizer.learning_rates == {"layers.0": 0}
    assert config.data.role_map == {"bot": "user", "gpt": "assistant"}


def test_overrides_come_in_order_and_leave_the_callers_mapping_alone() -> None:
    source = {**BASE, "data": {"train": "d", "role_map": {"bot": "user"}}}
    config = load_config(
        TrainConfig, source, ["data.role_map.gpt=user", "data.role_map={a: user}", "data.role_map.b=user"]
    )
    assert config.data.role_map == {"gpt": "user", "a": "user", "b": "user"}
    assert source["data"] == {"train": "d", "role_map": {"bot": "user"}}


def test_a_section_replaces_its_short_form() -> None:
    sweep = {"base": BASE, "space": {"run.seed": {"choice": [1, 2]}}, "search": "grid"}
    assert load_config(SweepConfig, sweep, {"search": {"name": "random"}, "budget.trials": 3}).search.name == "random"


@pytest.mark.parametrize(
    ("key", "text", "expected"),
    [
        ("data.template", "User: {input_text}", "User: {input_text}"),
        ("metrics.run_name", "123", "123"),
        ("metrics.run_name", "2026-12-17", "2026-12-17"),
        ("metrics.run_name", "no", "no"),
        ("metrics.run_name", "null", None),
        ("model.revision", "0123456", "0123456"),  # octal, to YAML
        ("metrics.tags", "[2024, on, a]", ("2024", "on", "a")),
        ("data.role_map", "{1: user}", {"1": "user"}),
        ("model.revision", "12e4567", "12e4567"),
        ("optimizer.options", "{eps: 1e-8, lambda: 1E5}", {"eps": 1e-8, "lambda": 1e5}),
        ("data.cache", "010", "010"),
        ("data.cache", "no", False),
        ("metrics.tags", "[true, 1.10]", ("true", "1.10")),
        ("training.num_epochs", "3", 3),
        ("training.num_epochs", "0.5", 0.5),
        ("training.max_steps", "0100", 100),
        ("training.max_steps", "1e3", 1000),
        (
            "data.chat_template_kwargs",
            "{a: '1e5', b: 1e5, c: 'true', d: true}",
            {"a": "1e5", "b": 1e5, "c": "true", "d": True},
        ),
        ("optimizer.options", "{betas: [0.9, 0.95], amsgrad: true}", {"betas": (0.9, 0.95), "amsgrad": True}),
        ("optimizer.options", "{amsgrad: no}", {"amsgrad": False}),
    ],
)
def test_strings_keep_their_text_and_other_values_are_yaml(
    key: str, text: str, expected: object, tmp_path: Path
) -> None:
    section, name = key.split(".")
    from_line = load_config(TrainConfig, BASE, [f"{key}={text}"])
    assert getattr(getattr(from_line, section), name) == expected
    if not text.startswith("User"):  # that is a mapping in a file
        rest = "".join(f"  {inner}: {value}\n" for inner, value in BASE.get(section, {}).items())
        others = yaml.safe_dump({other: value for other, value in BASE.items() if other != section})
        path = tmp_path / "c.yaml"
        path.write_text(f"{others}{section}:\n{rest}  {name}: {text}\n")
        assert load_config(TrainConfig, path) == from_line


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("training.max_steps", "on"),
        ("training.max_steps", "true"),
        ("training.max_steps", "1:30"),
        ("training.max_time_s", "1:30"),
        ("optimizer.learning_rate", "yes"),
        ("optimizer.learning_rate", True),
        ("optimizer.learning_rates", {"norm": True}),
    ],
)
def test_booleans_and_times_are_no_numbers(key: str, value: object) -> None:
    overrides = [f"{key}={value}"] if isinstance(value, str) else {key: value}
    with pytest.raises(ConfigError, match=rf"{key}.*=.* is not valid: input should be a valid (number|integer)"):
        load_config(TrainConfig, BASE, overrides)


def test_merge_keys_of_yaml_work(tmp_path: Path) -> None:
    path = tmp_path / "c.yaml"
    path.write_text("model: {path: m}\ndata:\n  train: [&a {path: a, format: alpaca, weight: 2}, {<<: *a, path: b}]\n")
    sources = load_config(TrainConfig, path).data.train
    assert [(source.path, source.format, source.weight) for source in sources] == [
        ("a", "alpaca", 2),
        ("b", "alpaca", 2),
    ]


def test_a_dataset_may_be_named_by_a_number() -> None:
    config = load_config(TrainConfig, BASE, ["data.train=[2024, {path: hf://org/name, config: no, weight: 2}]"])
    assert [(source.path, source.config, source.weight) for source in config.data.train] == [
        ("2024", None, 1),
        ("hf://org/name", "no", 2),
    ]
    assert load_config(TrainConfig, BASE, ["data.train=2024"]).data.train[0].path == "2024"
    assert load_config(TrainConfig, BASE, {"metrics.run_name": 123}).metrics.run_name == "123"


def test_the_resolved_tree_can_be_run_again(tmp_path: Path) -> None:
    settings = ["training.method=lora", "lora.rank=4", "data.role_map={bot: assistant}"]
    config = load_config(
        TrainConfig, BASE, [*settings, "data.chat_template_kwargs={a: '1e5', b: 'no', c: '1', d: 2.0}"]
    )
    path = tmp_path / "resolved.yaml"
    path.write_text(dump_yaml(config))
    assert load_config(TrainConfig, path) == config


@pytest.mark.parametrize(
    ("override", "message"),
    [
        ("optimizer.learnin_rate=1", "unknown key optimizer.learnin_rate. Did you mean optimizer.learning_rate?"),
        ("trainig.num_epochs=1", "unknown key trainig. Did you mean training?"),
        ("lr=1", "unknown key lr. Did you mean optimizer.learning_rate?"),
        ("training.num_epochs=two", "training.num_epochs='two' is not valid: input should be a valid number"),
        ("cluster.num_workers=[3, 2]", r"num_workers=[3, 2] must be [min, max]"),
        ("lora.rank=4", "lora section can't be combined with method=full"),
        (
            "training.eval_interval_steps=2",
            "training.evals_per_epoch, eval_interval_* and eval_on_start need data.eval",
        ),
        ("optimizer.learning_rate=.nan", "optimizer.learning_rate=nan is not valid"),
        ("model.path.x=1", "override model.path.x: path is a value, not a section."),
        ("justakey", "override 'justakey': is not of the form key=value."),
    ],
)
def test_faults_name_the_key_and_the_remedy(override: str, message: str) -> None:
    with pytest.raises(ConfigError) as caught:
        load_config(TrainConfig, BASE, [override])
    assert message in str(caught.value)


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        (["training.strategy=single", "cluster.num_workers=2"], "can't be combined with"),
        (["training.sequence_parallel_size=2", "cluster.num_workers=[2, 4]"], "needs a fixed number of workers"),
        (["training.strategy=fsdp", "fsdp.shard_size=2", "cluster.num_workers=[2, 4]"], "needs a fixed number"),
        (["training.strategy=fsdp", "fsdp.shard_size=2", "cluster.num_workers=3"], "does not divide"),
        (
            ["run.overwrite=true", "training.resume=auto"],
            r"can't be combined with resume, .* Set overwrite=false",
        ),
    ],
)
def test_options_that_exclude_each_other(overrides: list[str], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        load_config(TrainConfig, BASE, overrides)


@pytest.mark.parametrize(
    ("section", "defaults", "selection"),
    [
        ("lora", {}, "training.method=lora"),
        ("lisa", {"num_active_layers": 2, "interval_steps": 20}, "training.method=lisa"),
        ("fsdp", {"cpu_offload": False}, "training.strategy=fsdp"),
        ("deepspeed", {"stage": 3}, "training.strategy=deepspeed"),
        ("metrics.wandb", {"mode": "online"}, "metrics.report_to=[wandb]"),
    ],
)
def test_an_unused_section_is_refused_even_with_default_values(
    section: str, defaults: dict[str, object], selection: str, tmp_path: Path
) -> None:
    settings = {**BASE, section: defaults}
    with pytest.raises(ConfigError, match=f"the {section} section "):
        load_config(TrainConfig, settings)
    stored = tmp_path / "config.yaml"
    for remedy in (selection, f"{section}=null"):
        config = load_config(TrainConfig, settings, [remedy])
        stored.write_text(dump_yaml(config))
        assert load_config(TrainConfig, stored) == config == load_config(TrainConfig, BASE, [remedy])


def test_several_errors_have_a_line_each() -> None:
    with pytest.raises(ConfigError) as caught:
        load_config(TrainConfig, BASE, {"foo": 1, "barbar": 2, "optimizer.lr": 1, "run.seed": "x"})
    first, *lines = str(caught.value).splitlines()
    assert first == "settings: has 3 errors:"
    starts = [
        "unknown key optimizer.lr. Did you",
        "unknown keys foo, barbar. Known keys: model",
        "run.seed='x' is not valid",
    ]
    for line, start in zip(lines, starts, strict=True):
        assert line.startswith(f"  {start}")


def test_missing_keys_and_files(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"model\.path is missing\. Add model\.path=…"):
        load_config(TrainConfig, {"model": {}, "data": {"train": "x"}})
    with pytest.raises(ConfigError, match="there is no such file"):
        load_config(TrainConfig, tmp_path / "absent.yaml")
    (tmp_path / "bad.yaml").write_text("model: {path: a\ndata: [")
    with pytest.raises(ConfigError, match=r"bad\.yaml:2: not valid YAML"):
        load_config(TrainConfig, tmp_path / "bad.yaml")
    (tmp_path / "twice.yaml").write_text("model: {path: a}\nmodel: {path: b}\n")
    with pytest.raises(ConfigError, match="duplicate key 'model'"):
        load_config(TrainConfig, tmp_path / "twice.yaml")
    (tmp_path / "list.yaml").write_text("- a\n")
    with pytest.raises(ConfigError, match="a configuration must be a mapping"):
        load_config(TrainConfig, tmp_path / "list.yaml")


def test_paths_can_contain_environment_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SCRATCH", "/fast")
    settings = [
        "output=$SCRATCH/a",
        "data.train=${SCRATCH}/b.json",
        "data.cache=$SCRATCH/c",
        "run.storage_path=s3://$SCRATCH",
    ]
    config = load_config(TrainConfig, BASE, [*settings, "data.template=$SCRATCH {input_text}"])
    assert (config.run.output, config.data.train[0].path, config.data.cache) == ("/fast/a", "/fast/b.json", "/fast/c")
    assert (config.run.storage_path, config.data.template) == ("s3:///fast", "$SCRATCH {input_text}")
    assert load_config(GenerateConfig, {"model": "$SCRATCH/m", "prompts": ["$SCRATCH"]}).model == "/fast/m"
    with pytest.raises(ConfigError, match=r"output: the environment variable \$SCRATSH is not set"):
        load_config(TrainConfig, BASE, ["output=$SCRATSH/a"])


def test_sections_are_frozen() -> None:
    config = load_config(TrainConfig, BASE)
    with pytest.raises(ValueError, match="frozen"):
        config.run.seed = 1  # type: ignore[misc]


def test_derived_values() -> None:
    config = load_config(TrainConfig, BASE, ["cluster.num_workers=2"])
    assert config.strategy == "ddp"
    assert load_config(TrainConfig, BASE).strategy == "single"
    elastic = load_config(TrainConfig, BASE, ["cluster.num_workers=[1, 3]"])
    assert (elastic.strategy, elastic.cluster.min_workers, elastic.cluster.max_workers) == ("ddp", 1, 3)


def test_generation_needs_prompts() -> None:
    with pytest.raises(ConfigError, match="set prompts or data"):
        load_config(GenerateConfig, {"model": "m"})


@pytest.mark.parametrize("path", sorted((Path(__file__).parents[2] / "examples").glob("*.yaml")), ids=lambda p: p.name)
def test_every_example_loads(path: Path) -> None:
    load_config(TaskFile if "tasks" in yaml.safe_load(path.read_text()) else TrainConfig, path)


def test_node_selection_without_a_section_applies_to_the_cluster() -> None:
    settings = {"model": "m", "data": "rows.jsonl", "accelerator_type": "H100", "label_selector": {"team": "a"}}
    cluster = load_config(TrainConfig, settings).cluster
    assert (cluster.accelerator_type, cluster.label_selector) == ("H100", {"team": "a"})


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (r"### Customer: {input_text}\n### Shop:", "### Customer: {input_text}\n### Shop:"),
        (r'I said, "{input_text}"\n', 'I said, "{input_text}"\n'),
        (r"'\nabla {input_text}'", r"\nabla {input_text}"),
    ],
)
def test_an_unquoted_template_gets_line_breaks(text: str, expected: str) -> None:
    assert load_config(TrainConfig, BASE, [f"template={text}"]).data.template == expected


def test_yaml_may_be_utf_16_and_have_comments(tmp_path: Path) -> None:
    text = "model: m #small\ndata: a.jsonl\nsystem: Be a café. # why not\n"
    (tmp_path / "a.yaml").write_text(text, "utf-16", newline="\r")
    assert load_config(TrainConfig, tmp_path / "a.yaml").data.system == "Be a café."


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("system: You are the #1 helper.", "a.yaml:3: .*cuts the text off after 'You are the'"),
        ("optimizer:\n  learning_rate:", r"a.yaml: optimizer.learning_rate is empty: "),
        ("a: &a [*a]", "an alias refers to itself"),
        ("a: " + "[" * 2000, "nested more than 50 levels"),
        ("a0: &a0 x\n" + "".join(f"a{n + 1}: &a{n + 1} [*a{n}, *a{n}]\n" for n in range(40)), "250,000 values"),
    ],
    ids=["hash", "empty", "cycle", "deep", "aliases"],
)
def test_yaml_mistakes_are_named(tmp_path: Path, text: str, message: str) -> None:
    (tmp_path / "a.yaml").write_text(f"model: m\ndata: a.jsonl\n{text}")
    with pytest.raises(ConfigError, match=message):
        load_config(TrainConfig, tmp_path / "a.yaml")
