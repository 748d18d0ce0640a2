"""The user's own DeepSpeed JSON: the settings that it provides, and the keys that are passed on or refused."""

import json
import shlex
from pathlib import Path
from typing import Any

import pytest

from raylm.config.base import flatten
from raylm.config.deepspeed import build_deepspeed_config, check_deepspeed_json
from raylm.config.load import dump_yaml, load_config
from raylm.config.train import TrainConfig
from raylm.errors import ConfigError
from raylm.optim.build import check_optimizer

BASE = {"training.method": "full", "model": {"path": "model"}, "data": {"train": "data.json"}, "cluster.num_workers": 2}
CPU = {"device": "cpu"}
FP16_ZERO = {"fp16": {"enabled": True}, "zero_optimization": {"stage": 2}}
FROM_ANOTHER_TRAINER = {
    "_comment": "for two GPUs",
    "train_batch_size": "auto",
    "train_micro_batch_size_per_gpu": 1,
    "gradient_accumulation_steps": "auto",
    "gradient_clipping": "auto",
    "bf16": {"enabled": "auto"},
    "fp16": {"enabled": "auto", "loss_scale": 0, "hysteresis": 2},
    "optimizer": {"type": "AdamW", "params": {"lr": "auto", "betas": "auto", "weight_decay": "auto"}},
    "curriculum_learning": {"enabled": False, "curriculum_type": "seqlen"},
    "zero_optimization": {
        "stage": 3,
        "offload_optimizer": {"device": "cpu", "pin_memory": False, "ratio": 1.0, "buffer_count": 4},
        "offload_param": {"device": "none", "pin_memory": True},
        "overlap_comm": True,
        "reduce_bucket_size": "auto",
        "stage3_prefetch_bucket_size": 1000,
        "max_live_parameters": 0,
        "gather_16bit_weights_on_model_save": True,
        "zero_quantized_weights": False,
        "zero_hpz_partition_size": 1,
    },
    "wall_clock_breakdown": True,
}


def load(content: Any, *overrides: str) -> TrainConfig:
    config = load_config(TrainConfig, {**BASE, "deepspeed.config": content}, overrides)
    check_deepspeed_json(config)
    return config


def select(config: TrainConfig, keys: Any) -> dict[str, Any]:
    settings = flatten(config.model_dump(mode="json"))
    return {key: settings.get(key) for key in keys}


def test_a_file_of_another_trainer_needs_no_other_setting(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    path = tmp_path / "zero.json"
    path.write_text(json.dumps(FROM_ANOTHER_TRAINER))
    config = load(str(path))
    assert config == load(FROM_ANOTHER_TRAINER)
    assert (config.strategy, config.training.precision, caplog.text) == ("deepspeed", "auto", "")
    assert build_deepspeed_config(config, hidden_size=4096, precision="bf16") == {
        "communication_data_type": "bf16",
        "steps_per_print": None,
        "wall_clock_breakdown": True,
        "train_micro_batch_size_per_gpu": 1,
        "gradient_accumulation_steps": 1,
        "zero_optimization": {
            "stage": 3,
            "offload_optimizer": {"device": "cpu", "pin_memory": False},
            "reduce_bucket_size": 4096**2,
            "stage3_prefetch_bucket_size": 1000,
            "stage3_param_persistence_threshold": 40960,
            "stage3_max_live_parameters": 0,
            "sub_group_size": 100_000_000,
            "overlap_comm": True,
        },
        "zero_allow_untested_optimizer": True,
        "zero_force_ds_cpu_optimizer": False,
    }


@pytest.mark.parametrize(
    ("given", "precision", "expected"), [("auto", "fp32", "fp32"), ("FP32", "bf16", "fp32"), ("bf16", "fp32", "bf16")]
)
def test_a_file_can_choose_the_communication_type(given: str, precision: str, expected: str) -> None:
    config = load({"zero_optimization": {"stage": 2}, "communication_data_type": given})
    assert build_deepspeed_config(config, hidden_size=8, precision=precision)["communication_data_type"] == expected


@pytest.mark.parametrize("key", ["max_reuse_distance", "stage3_max_reuse_distance", "stage3_max_live_parameters"])
@pytest.mark.parametrize(("given", "expected"), [(0, 0), (1e9, 1e9), (2e10, 1e9)])
def test_a_high_limit_on_gathered_weights_is_capped_and_logged(
    key: str, given: float, expected: float, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level("INFO", "raylm.config.deepspeed"):
        config = load({"zero_optimization": {"stage": 3, key: given}})
    zero = build_deepspeed_config(config, hidden_size=8, precision="bf16")["zero_optimization"]
    assert zero["stage3_" + key.removeprefix("stage3_")] == expected
    assert (key in caplog.text) == (given != expected)


@pytest.mark.parametrize(
    ("content", "expected"),
    [
        (
            {"zero_optimization": {"stage": 2, "cpu_offload": True}},
            {"deepspeed.stage": 2, "deepspeed.offload_optimizer": True},
        ),
        (
            {"zero_optimization": {"offload_param": CPU}},
            {"deepspeed.offload_param": True, "deepspeed.offload_optimizer": False},
        ),
        ({"bf16": {"enabled": True}}, {"training.precision": "bf16"}),
        ({"bfloat16": {"enabled": False}}, {"training.precision": "fp32"}),
        ({"torch_autocast": {"enabled": True, "dtype": "bfloat16"}}, {"training.precision": "bf16"}),
        ({"fp16": {"enabled": True}, "zero_optimization": {"stage": 0}}, {"training.precision": "fp16"}),
        ({"fp16": {"enabled": True}}, {"training.precision": "fp16", "deepspeed.stage": 0}),
        ({"zero_optimization": {"offload_param": {"device": "CPU"}}}, {"deepspeed.offload_param": True}),
    ],
)
def test_values_of_the_file_become_settings(
    content: Any, expected: dict[str, Any], caplog: pytest.LogCaptureFixture
) -> None:
    assert select(load(content), expected) == expected
    assert not caplog.text


@pytest.mark.parametrize(
    ("content", "override", "expected", "warning"),
    [
        (
            {"zero_optimization": {"stage": 2}},
            "deepspeed.stage=3",
            {"deepspeed.stage": 3},
            "overrides the file with deepspeed.stage=3",
        ),
        (
            {"zero_optimization": {"stage": 3, "offload_param": CPU, "offload_optimizer": CPU}},
            "deepspeed.stage=2",
            {"deepspeed.offload_param": False, "deepspeed.offload_optimizer": True},
            "deepspeed.offload_param=false",
        ),
        ({"fp16": {"enabled": True}}, "training.precision=bf16", {"training.precision": "bf16"}, "precision=bf16"),
        ({"bf16": {"enabled": True}}, "training.precision=auto", {"training.precision": "bf16"}, ""),
        ({"gradient_clipping": 0.5}, "optimizer.max_grad_norm=0.5", {"optimizer.max_grad_norm": 0.5}, ""),
        ({"train_batch_size": 6}, "training.global_batch_size=6", {"training.global_batch_size": 6}, ""),
        (FP16_ZERO, "training.precision=bf16", {"training.precision": "bf16"}, "precision=bf16"),
        ({"bf16": {"enabled": True}}, "training.method=qlora", {"deepspeed.stage": 0}, ""),
        ({"bf16": {"enabled": True}}, "training.strategy=deepspeed", {"deepspeed.stage": 3}, ""),
        ({"bf16": {"enabled": True}}, "deepspeed.offload_param=true", {"deepspeed.stage": 3}, ""),
    ],
)
def test_settings_of_the_user_replace_values_of_the_file_with_a_warning(
    content: Any, override: str, expected: dict[str, Any], warning: str, caplog: pytest.LogCaptureFixture
) -> None:
    assert select(load(content, override), expected) == expected
    assert warning in caplog.text
    assert bool(warning) == bool(caplog.text)


@pytest.mark.parametrize("overrides", [(), ("deepspeed.stage=2", "training.precision=fp32")])
def test_a_stored_run_loads_to_the_same_settings(overrides: tuple[str, ...], tmp_path: Path) -> None:
    config = load(FROM_ANOTHER_TRAINER, *overrides)
    stored = tmp_path / "config.yaml"
    stored.write_text(dump_yaml(config))
    assert load_config(TrainConfig, stored) == config
    assert load_config(TrainConfig, config) == config


@pytest.mark.parametrize(
    ("first", "stage"),
    [
        ({}, 2),
        ({"deepspeed.config": {"gradient_clipping": 0.5}}, 2),
        ({"deepspeed.config": {"zero_optimization": {"stage": 3}}}, 2),
        ({"deepspeed": {"stage": 1, "config": {"zero_optimization": {"stage": 3}}}}, 1),
    ],
    ids=["no file", "a file without a stage", "another file", "a stage of the user"],
)
def test_a_new_file_applies_to_a_stored_run(first: dict[str, Any], stage: int, tmp_path: Path) -> None:
    stored = tmp_path / "config.yaml"
    stored.write_text(dump_yaml(load_config(TrainConfig, BASE, first)))
    content = {"zero_optimization": {"stage": 2, "offload_optimizer": CPU}, "bf16": {"enabled": True}}
    config = load_config(TrainConfig, stored, {"deepspeed.config": content})
    zero = config.deepspeed
    assert (config.strategy, config.training.precision) == ("deepspeed", "bf16")
    assert (zero.stage, zero.offload_optimizer) == (stage, True)


def test_one_error_has_all_keys_of_features_that_raylm_lacks() -> None:
    lacking = {
        "zero_optimization": {
            "offload_param": {"device": "nvme"},
            "offload_optimizer": {"ratio": 0.5},
            "zero_quantized_weights": True,
            "zero_hpz_partition_size": 8,
        },
        "curriculum_learning": {"enabled": True},
        "tensor_parallel": {"autotp_size": 2},
        "communication_data_type": "fp16",
    }
    with pytest.raises(ConfigError) as caught:
        load({**lacking, "steps_per_print": 5})
    listed = " ".join(f"{key}={value}".lower() for key, value in flatten(lacking).items())
    assert caught.value.problem == f"raylm does not support {listed}."


@pytest.mark.parametrize(
    ("content", "override", "message"),
    [
        ("no-such.json", "run.seed=1", "no-such.json cannot be read as JSON"),
        ({"zero_optimization": 3}, "run.seed=1", "does not support zero_optimization=3"),
        ({}, "strategy=ddp", "deepspeed section can't be combined with strategy=ddp"),
        (
            {"zero_optimization": {"stage": 2}},
            "deepspeed.offload_param=true",
            "offload_param=true can't be combined with stage=2",
        ),
        (FP16_ZERO, "seed=1", "Set precision=bf16 or fp32"),
        (
            {"optimizer": {"type": "OneBitAdam"}},
            "run.seed=1",
            "Remove optimizer from the file. For optimizer.type, see",
        ),
        ({"optimizer": {"type": "AdamW"}}, "optimizer.name=lion", "optimizer.name=adamw"),
        ({"scheduler": {"params": {"total_num_steps": 9}}}, "run.seed=1", "For scheduler.params.total_num_steps, see"),
        ({"scheduler": {"type": "OneCycle"}}, "run.seed=1", "For scheduler.type, see"),
        ({}, "deepspeed.stage=4", "deepspeed.stage=4 is not valid"),
        ({}, "cluster.num_workers=0", "cluster.num_workers"),
    ],
)
def test_wrong_files_and_settings_are_named(content: Any, override: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        load(content, override)


def follow_advice(hyperparameters: dict[str, Any], *overrides: str) -> TrainConfig:
    zero = {"zero_optimization": {"stage": 2}}
    with pytest.raises(ConfigError, match=f"Remove {', '.join(hyperparameters)} from the file") as caught:
        load(zero | hyperparameters, *overrides)
    return load(zero, *overrides, *shlex.split(caught.value.remedy.split("`")[1]))


@pytest.mark.parametrize(
    ("content", "expected"),
    [
        ({"gradient_clipping": 0}, {"optimizer.max_grad_norm": 1e30}),
        (
            {"optimizer": {"type": "Adam", "params": {"lr": 1e-6, "betas": [0.8, 0.9], "eps": 1e-7}}},
            {"optimizer.name": "adamw", "optimizer.learning_rate": 1e-6, "optimizer.options.betas": [0.8, 0.9]},
        ),
        (
            {"optimizer": {"type": "Adam", "params": {"adam_w_mode": False, "amsgrad": True}}},
            {"optimizer.name": "adam"},
        ),
        ({"optimizer": {"type": "SGD"}}, {"optimizer.options.momentum": 0}),
        ({"optimizer": {"type": "SGD", "params": {"momentum": 0.5}}}, {"optimizer.options.momentum": 0.5}),
        (
            {"optimizer": {"params": {"lr": 0.1}}, "scheduler": {"type": "WarmupLR", "params": {"warmup_max_lr": 0.3}}},
            {"optimizer.learning_rate": 0.3, "schedule.warmup_steps": 1000, "schedule.warmup_type": "log"},
        ),
        (
            {"scheduler": {"type": "WarmupDecayLR", "params": {"total_num_steps": 100_000, "warmup_min_lr": 1e-7}}},
            {"schedule.name": "linear", "training.max_steps": None, "optimizer.learning_rate": 1e-3},
        ),
        (
            {
                "scheduler": {
                    "type": "WarmupCosineLR",
                    "params": {"warmup_num_steps": "auto", "warmup_type": "linear", "total_num_steps": 9},
                }
            },
            {"schedule.warmup_ratio": 0.1, "schedule.warmup_type": "linear", "schedule.min_ratio": 1e-4},
        ),
    ],
)
def test_hyperparameters_are_refused_with_advice_that_works(content: dict[str, Any], expected: dict[str, Any]) -> None:
    config = follow_advice(content, "schedule.warmup_ratio=0.1")
    check_optimizer(config.optimizer)
    assert select(config, expected) == expected


@pytest.mark.parametrize(
    ("content", "batch_size"),
    [
        ({"train_batch_size": 64}, 64),
        ({"train_batch_size": 64, "train_micro_batch_size_per_gpu": 4}, 64),
        ({"train_micro_batch_size_per_gpu": 3}, 6),
        ({"gradient_accumulation_steps": 4}, 8),
        ({"gradient_accumulation_steps": 3, "train_micro_batch_size_per_gpu": 5}, 30),
    ],
)
def test_batch_keys_translate_into_the_global_batch_size_only(content: dict[str, int], batch_size: int) -> None:
    expected = load({"zero_optimization": {"stage": 2}}, f"training.global_batch_size={batch_size}")
    assert follow_advice(content) == expected


@pytest.mark.parametrize(
    ("scheduler", "params", "expected"),
    [
        ("WarmupLR", {"warmup_min_lr": "auto", "warmup_max_lr": "auto"}, ["schedule=constant"]),
        (
            "WarmupDecayLR",
            {"warmup_min_lr": 0, "warmup_max_lr": "auto", "total_num_steps": "auto"},
            ["schedule=linear"],
        ),
        (
            "WarmupCosineLR",
            {"total_num_steps": "auto", "warmup_type": "log"},
            ["schedule=cosine", "schedule.warmup_type=log"],
        ),
    ],
)
def test_a_scheduler_with_auto_values_selects_the_schedule(
    scheduler: str, params: dict[str, object], expected: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    content = FROM_ANOTHER_TRAINER | {
        "scheduler": {"type": scheduler, "params": {"warmup_num_steps": "auto", **params}}
    }
    config = load(content)
    reference = load(FROM_ANOTHER_TRAINER, *expected)
    assert (config.schedule, config.optimizer, caplog.text) == (reference.schedule, reference.optimizer, "")
    assert "scheduler" not in build_deepspeed_config(config, hidden_size=8, precision="fp32")
    assert load(content, "schedule=wsd").schedule.name == "wsd"
    assert "overrides the file with schedule.name=wsd" in caplog.text
