"""Which settings may change when a run resumes."""

import pytest

from raylm.config.base import flatten
from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.runs.attempts import Attempt
from raylm.runs.changes import MAY_CHANGE, list_changes, matches
from raylm.runs.recording import dump_used_settings

GRPO = {
    "training.method": "full",
    "model.path": "m",
    "data.train": "rows.jsonl",
    "objective.name": "grpo",
    "rollout.rewards": "/a/r.py:f",
}
MAPPINGS = (
    "optimizer.learning_rates={a: 1}",
    "rollout={resources: {a: 1}, label_selector: {a: b}}",
    "rollout.rewards={path: m, resources: {a: 1}, label_selector: {a: b}}",
)
"""Empty mappings have no keys."""


def record(*overrides: str) -> Attempt:
    return Attempt(0, 0, 1, dump_used_settings(load_config(TrainConfig, GRPO, overrides)), {})


def test_each_pattern_names_a_real_setting() -> None:
    keys = [*TrainConfig.model_fields, *flatten(record(*MAPPINGS).settings)]
    for pattern in MAY_CHANGE:
        section, dot, names = pattern.rpartition(".")
        if section != "rollout.engine":  # these are vLLM's
            for name in names.split("|"):
                assert any(matches(key, [section + dot + name]) for key in keys), name


@pytest.mark.parametrize("section", ["model", "data", "run", "training", "optimizer", "rollout", "new_section"])
def test_a_new_setting_is_protected(section: str) -> None:
    stored = record().settings
    before, now = ({**stored, section: {**stored.get(section, {}), "learning_rate_x": value}} for value in (1, 2))
    assert Attempt(0, 0, 1, before, {}).compare(now, {}) == [f"{section}.learning_rate_x was 1 and is now 2"]


@pytest.mark.parametrize(
    "overrides",
    [
        "optimizer.learning_rate=0.1 optimizer.learning_rates.norm=0.1 optimizer.weight_decay=0.5 schedule.name=linear",
        "optimizer.max_grad_norm=2 training.max_steps=9 training.num_epochs=2",
        "cluster.num_workers=2 training.strategy=fsdp fsdp.cpu_offload=true training.micro_batch_tokens=2048",
        "training.precision=fp32 model.attention=eager rollout.engine.dtype=float32 training.check_gradients=false",
        "training.fast_layers=false training.profile_steps=3,4",
        "data.on_bad_row=quarantine data.max_bad_ratio=1 rollout.max_unscored_ratio=1 checkpoint.metric=train/loss",
        "data.eval=other.jsonl training.evals_per_epoch=2 rollout.agent=agent.py:run rollout.timeout_s=9",
        'rollout.rewards={"path":"/b/r.py:f","num_gpus":1} rollout.engine.tensor_parallel_size=2',
        "rollout.engine.cpu_offload_gb=2",
        "objective.kl_weight=0",  # the default
    ],
)
def test_the_changes_that_docs_and_errors_recommend_are_accepted(overrides: str) -> None:
    assert not record().compare(record(*overrides.split()).settings, {})


@pytest.mark.parametrize(
    ("override", "change"),
    [
        ("training.vision_tower=true", "training.vision_tower was false and is now true"),
        ("rollout.max_staleness=1", "rollout.max_staleness was 0 and is now 1"),
        ("rollout.engine.quantization=fp8", 'rollout.engine.quantization was unset and is now "fp8"'),
        ("rollout.rewards={path: '/a/r.py:f', weight: 2}", "rollout.rewards.0.weight was 1.0 and is now 2.0"),
        ("objective.kl_weight=0.1", "objective.kl_weight was 0.0 and is now 0.1"),
        ("data.eval_ratio=0.1", "data.eval_ratio was unset and is now 0.1"),
        ("data.role_map={bot: assistant}", 'data.role_map.bot was unset and is now "assistant"'),
        ("data.train={path: moved.jsonl, weight: 2}", "data.train.0.weight was 1.0 and is now 2.0"),
    ],
)
def test_other_changes_are_named_with_both_values(override: str, change: str) -> None:
    assert record().compare(record(override).settings, {}) == [change]


def test_an_omitted_section_has_its_defaults() -> None:
    before = record("training.method=lora")
    assert not before.compare(record("training.method=lora", "lora.dropout=0").settings, {})
    assert before.compare(record("training.method=lora", "lora.dropout=0.1").settings, {}) == [
        "lora.dropout was 0.0 and is now 0.1"
    ]


def test_rollouts_that_only_evaluate_may_change() -> None:
    sft = ("objective.name=sft", "data.eval=other.jsonl")
    assert not record(*sft).compare(record(*sft, "rollout.max_tokens=5").settings, {})


def test_null_is_a_value_unless_it_stands_for_a_section() -> None:
    changes = list_changes({"rope": None}, {"rope": {"factor": 2}, "num_epochs": None})
    assert changes == ["rope.factor was unset and is now 2", "num_epochs was unset and is now null"]


def test_an_empty_mapping_is_a_value_as_in_a_json_schema() -> None:
    changes = list_changes({"properties": {"a": {}}}, {"properties": {"b": {}}})
    assert changes == ["properties.a was {} and is now unset", "properties.b was unset and is now {}"]


def test_long_values_are_compared_in_full_but_shortened_in_the_message() -> None:
    (change,) = list_changes({"system": "é" * 5000}, {"system": "é" * 5001})
    assert change.startswith('system was "éé')
    assert len(change) < 500
