"""Whether the tokens of the policy, its template and its teacher fit together."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from huggingface_hub import try_to_load_from_cache
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM

import raylm
from raylm.config.data import DataConfig
from raylm.config.shared import ModelConfig, RopeConfig
from raylm.data.templates.resolve import collect_end_token_ids
from raylm.engines.vllm_engine import make_model_options
from raylm.errors import ConfigError, ModelError
from raylm.models.load import read_stored_dtype
from raylm.models.template_defaults import set_default_system
from raylm.training.preflight import check_run
from tests.support.conversations import PAIRS
from tests.support.fake_hub import FakeHub
from tests.support.tiny_model import CHATML, build_tiny_model, build_tokenizer
from tests.trainer.support import ONE_MICRO_BATCH, Rows, make_config, run_in_process

pytestmark = pytest.mark.integration

Check = Callable[..., str]
IM_START = 1
IM_END = 2
LORA = ("data.template=chatml", "training.method=lora")
ONLINE = ("objective.name=online_distill", "rollout.max_tokens=8")


@pytest.fixture
def check(write_dataset: Any, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> Check:
    """Returns a function that checks a run, and returns its warnings."""

    def check_model(model: Path, *settings: str) -> str:
        caplog.clear()
        check_run(make_config(model, tmp_path / "run", f"data.train={write_dataset(PAIRS)}", *settings))
        return caplog.text

    return check_model


def build_base_model(folder: Path, *, tied: bool = True, template: str | None = None) -> Path:
    """Saves a model that ends texts with <|endoftext|>, and has almost the same row for the tokens of ChatML. With an
    untied output layer, it has several files."""
    model = AutoModelForCausalLM.from_pretrained(build_tiny_model(folder / "first", tie_word_embeddings=tied))
    rows = model.get_output_embeddings().weight.data
    rows[IM_END] = rows[IM_START] + 1e-3
    model.bfloat16().save_pretrained(folder, max_shard_size="1GB" if tied else "20KB")
    tokenizer = build_tokenizer()
    tokenizer.eos_token = "<|endoftext|>"
    tokenizer.chat_template = template
    tokenizer.save_pretrained(folder)
    return folder


@pytest.mark.parametrize(
    ("tied", "settings", "warns"),
    [
        (True, LORA, True),
        (False, LORA, True),
        (True, ("data.template=chatml", "training.freeze=[embed_tokens]"), True),
        (False, ("data.template=chatml", "training.freeze=[embed_tokens]"), False),
        (True, ("data.template=chatml",), False),
        (False, (*LORA, "lora.modules_to_save=[lm_head]"), False),
        (True, (*LORA, "lora.trainable_token_indices=[1]"), True),
        (True, (*LORA, "data.template=deepseek"), False),
    ],
)
def test_an_end_token_that_cannot_be_learned_is_reported(
    check: Check, tmp_path: Path, tied: bool, settings: tuple[str, ...], warns: bool
) -> None:
    warnings = check(build_base_model(tmp_path / "base", tied=tied), *settings)
    assert ("has not learned <|im_end|>" in warnings) is warns


def test_no_weights_of_a_hub_model_are_downloaded(
    check: Check, write_dataset: Any, tmp_path: Path, hub: FakeHub
) -> None:
    """The end tokens are judged by the configuration."""
    hub.repository = "team/base"
    commit = hub.commit({file.name: file.read_bytes() for file in build_base_model(tmp_path / "base").glob("*.*")})
    model = Path("team/base")
    settings = (*LORA, f"model.revision={commit}")
    assert "has probably not learned <|im_end|>" in check(model, *settings)
    assert check(model, *settings, "template=deepseek") == ""
    config = make_config(model, tmp_path / "run", f"data.train={write_dataset(PAIRS)}", *settings)
    raylm.plan(config, tokens_per_second=1)
    assert not try_to_load_from_cache("team/base", "model.safetensors", revision=commit)
    read_stored_dtype(config.model)  # as a worker does
    assert try_to_load_from_cache("team/base", "model.safetensors", revision=commit)


def test_a_base_model_can_have_a_chat_template(check: Check, tiny_model_dir: Path, tmp_path: Path) -> None:
    assert "has not learned" in check(build_base_model(tmp_path / "base", template=CHATML), "method=lora")
    assert check(tiny_model_dir, "method=lora") == ""


@pytest.mark.parametrize(
    ("row", "warns"),
    [
        ({"text": "hello"}, False),
        ({"type": "text2text", "input": "hello", "output": " world"}, False),
        ({"prompt": "hello", "completion": "world"}, True),
        ({"text": "<|im_start|>user\nhi<|im_end|>\n<|im_start|>assistant\nyes<|im_end|>\n"}, True),
        ({"input_ids": [5, 6, IM_END]}, True),
    ],
)
def test_plain_text_needs_no_end_token_of_the_template(
    check: Check, tmp_path: Path, row: dict[str, Any], warns: bool
) -> None:
    (tmp_path / "plain.jsonl").write_text(json.dumps(row))
    base = build_base_model(tmp_path / "base", template=CHATML)
    assert ("has not learned" in check(base, "method=lora", f"data={tmp_path}/plain.jsonl")) is warns


@pytest.mark.parametrize("tied", [True, False])
def test_the_advice_trains_only_the_row_of_the_end_token(check: Check, tmp_path: Path, tied: bool) -> None:
    base = build_base_model(tmp_path / "base", tied=tied)
    advice = f"lora.trainable_token_indices=[{IM_END}]"
    assert advice in check(base, *LORA)
    assert check(base, *LORA, advice) == ""
    rows = Rows()
    for ids in rows.ids:
        ids[-1] = IM_END
    run_in_process(make_config(base, tmp_path / "trained", *LORA, advice, ONE_MICRO_BATCH, "export.enabled=true"), rows)
    before = AutoModelForCausalLM.from_pretrained(base).get_output_embeddings().weight
    after = load_file(tmp_path / "trained/export/model.safetensors")
    changed = (after["model.embed_tokens.weight" if tied else "lm_head.weight"] != before).any(dim=1)
    assert changed.nonzero().flatten().tolist() == [IM_END]
    assert (tmp_path / "trained/adapter/raylm_export.json").is_file()
    assert check(base, *LORA, f"lora.adapter={tmp_path / 'trained/adapter'}") == ""
    assert check(tmp_path / "trained/export", *LORA) == ""


def test_a_row_that_does_not_exist_is_refused(check: Check, tiny_model_dir: Path) -> None:
    with pytest.raises(ModelError, match="287 is out of range for the model"):
        check(tiny_model_dir, *LORA, "lora.trainable_token_indices=[287]")


def test_a_teacher_can_have_more_tokens_but_not_fewer(check: Check, tmp_path: Path) -> None:
    """The additional tokens have the ids of padding rows of the model, which is otherwise equal to the teacher."""
    model = build_tiny_model(tmp_path / "model", vocab_size=296)
    weights = AutoModelForCausalLM.from_pretrained(model)
    weights.get_output_embeddings().weight.data[287:] = 10 * torch.randn(9, 32)
    teacher = tmp_path / "teacher"
    weights.save_pretrained(teacher)
    tokenizer = build_tokenizer()
    tokenizer.add_tokens(["<think>", "</think>"])
    tokenizer.save_pretrained(teacher)
    settings = ["objective.name=distill", f"objective.teacher={teacher}"]
    assert "(2, such as <think>)" in check(model, *settings)
    lines = run_in_process(make_config(model, tmp_path / "trained", *settings, "training.max_steps=1"), Rows())
    assert lines[-1]["train/loss"] == pytest.approx(0, abs=1e-5)
    with pytest.raises(
        ModelError, match=r"a different vocabulary.* 287 is '<think>'.*raylm generate .*model data=PROMPTS"
    ):
        check(teacher, "objective.name=distill", f"objective.teacher={model}")


@pytest.mark.parametrize("template", [None, CHATML])
def test_different_end_tokens_of_model_and_teacher_are_reported(
    check: Check, tiny_model_dir: Path, tmp_path: Path, template: str | None
) -> None:
    """After the training that the warning recommends, there is no warning."""
    base = build_base_model(tmp_path / "base", template=template)
    teacher = f"objective.teacher={tiny_model_dir}"
    warnings = check(base, *ONLINE, teacher, "data.template=chatml")
    assert "ends completions with <|im_end|>, but the model with <|endoftext|>" in warnings
    assert "First train the model with objective=sft or distill" in warnings
    assert "ends completions" not in check(base, "objective=distill", teacher, "template=chatml")
    assert "Use a chat template" in check(base, "objective=distill", teacher, "template=deepseek")
    assert "ends completions" not in check(base, *ONLINE, f"objective.teacher={base}", "template=deepseek")
    first = ["data.template=chatml", "export.enabled=true", "training.max_steps=1"]
    run_in_process(make_config(base, tmp_path / "sft", *first), Rows())
    assert "ends completions" not in check(tmp_path / "sft/export", *ONLINE, teacher)


def test_a_teachers_exported_system_prompt_is_reported(check: Check, tiny_model_dir: Path, tmp_path: Path) -> None:
    teacher = build_tiny_model(tmp_path / "teacher")
    (teacher / "chat_template.jinja").write_text(set_default_system(CHATML, "Be brief."))
    settings = ["objective.name=distill", f"objective.teacher={teacher}"]
    assert "runs without its own system prompt" in check(tiny_model_dir, *settings)
    assert "objective.teacher" not in check(tiny_model_dir, *settings, "system=Be brief.")


def test_engines_stop_at_the_end_of_the_template_also_without_datasets() -> None:
    tokenizer = build_tokenizer()
    assert collect_end_token_ids(tokenizer, "tiny", DataConfig(train="rows.jsonl")) == [IM_END]
    tokenizer.chat_template = None
    assert collect_end_token_ids(tokenizer, "tiny", DataConfig(train="rows.jsonl", template="chatml")) == [IM_END]


def test_engines_get_the_settings_of_the_model(check: Check, tiny_model_dir: Path) -> None:
    rope = RopeConfig(type="linear", factor=2)
    section = ModelConfig(path=str(tiny_model_dir), revision="v1", trust_remote_code=True, rope=rope)
    assert make_model_options(section, {"hf_overrides": {"head_dtype": "float32"}}) == {
        "revision": "v1",
        "trust_remote_code": True,
        "hf_overrides": {
            "head_dtype": "float32",
            "max_position_embeddings": 256,
            "rope_parameters": {"rope_type": "linear", "factor": 2, "rope_theta": 10000},
        },
    }
    dynamic = ["model.rope.type=dynamic", "model.rope.factor=2"]
    with pytest.raises(ConfigError, match="compute different frequencies"):
        check(tiny_model_dir, *ONLINE, f"objective.teacher={tiny_model_dir}", *dynamic)
