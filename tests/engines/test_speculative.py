"""Checks whether a draft model fits the target model, before an engine starts."""

import json
import logging
from pathlib import Path
from typing import Any

import pytest
from huggingface_hub import constants

from examples.replay_ngram import replay
from raylm.config.speculative import SpeculationConfig
from raylm.engines.speculative import (
    CPU_WORKER_EXTENSION,
    check_speculation_conflicts,
    make_draft_path_absolute,
    make_speculation_options,
    make_speculative_config,
)
from raylm.errors import ConfigError, ModelError
from tests.support.tiny_model import build_tiny_model


@pytest.fixture(scope="module")
def target(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_tiny_model(tmp_path_factory.mktemp("target") / "target")


@pytest.fixture(autouse=True)
def default_vllm(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raylm.engines.versions.version", lambda _: "0.32.0+cpu")


def draft(folder: Path, **settings: Any) -> SpeculationConfig:
    build_tiny_model(folder, num_hidden_layers=1, **settings)
    return SpeculationConfig(method="draft_model", model=str(folder))


def settings_of(section: SpeculationConfig, target: Path, **options: Any) -> dict[str, Any]:
    return make_speculative_config(section, str(target), **{"use_gpu": False, **options})


def edit(file: Path, **keys: Any) -> None:
    file.write_text(json.dumps({**json.loads(file.read_text()), **keys}))


def test_a_draft_with_the_same_vocabulary_is_passed_on(tmp_path: Path, target: Path) -> None:
    section = draft(tmp_path / "d")
    assert settings_of(section, target, use_gpu=True) == {
        "method": "draft_model",
        "num_speculative_tokens": 4,
        "model": str(tmp_path / "d"),
    }


@pytest.mark.parametrize("rows", [320, 352])
def test_a_padded_vocabulary_is_drafted_from_where_both_have_tokens(tmp_path: Path, target: Path, rows: int) -> None:
    assert settings_of(draft(tmp_path / "d", vocab_size=rows), target)["use_heterogeneous_vocab"] is True


def test_vllm_0_36_needs_equal_vocabulary_sizes(tmp_path: Path, target: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raylm.engines.versions.version", lambda _: "0.36.0")
    assert "use_heterogeneous_vocab" not in settings_of(draft(tmp_path / "equal"), target)
    with pytest.raises(ModelError, match=r"has 352 token ids .* same vocab_size"):
        settings_of(draft(tmp_path / "padded", vocab_size=352), target)


def test_vocabularies_of_hub_models_are_compared_too(
    tmp_path: Path, target: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They are in the cache here. Normally, they would be downloaded."""
    for name, rows in (("large", 320), ("small", 352)):
        repository = tmp_path / f"models--org--{name}"
        build_tiny_model(repository / "snapshots" / "abc", num_hidden_layers=1, vocab_size=rows)
        (repository / "refs").mkdir()
        (repository / "refs" / "main").write_text("abc")
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    section = SpeculationConfig(method="draft_model", model="org/small")
    assert make_speculative_config(section, "org/large", use_gpu=False)["use_heterogeneous_vocab"] is True
    unknown = SpeculationConfig(method="draft_model", model="org/unknown")
    with pytest.raises(ModelError, match="hf download org/unknown"):
        make_speculative_config(unknown, "org/large", use_gpu=False)


def test_an_extended_target_keeps_the_draft_of_its_base(tmp_path: Path, target: Path) -> None:
    import raylm

    raylm.extend_vocabulary({"model": str(target), "output": str(tmp_path / "t"), "special": ["<|act|>", "<|obs|>"]})
    assert settings_of(draft(tmp_path / "d"), tmp_path / "t")["use_heterogeneous_vocab"] is True


def test_another_vocabulary_is_refused_whatever_its_length(tmp_path: Path, target: Path) -> None:
    section = draft(tmp_path / "d")
    tokenizer = json.loads((tmp_path / "d" / "tokenizer.json").read_text())
    vocabulary = tokenizer["model"]["vocab"]
    vocabulary["a"], vocabulary["b"] = vocabulary["b"], vocabulary["a"]
    (tmp_path / "d" / "tokenizer.json").write_text(json.dumps(tokenizer))
    with pytest.raises(
        ModelError, match=r"d has a different vocabulary than .*: 2 ids differ, for example \d+, which is 'b'"
    ):
        settings_of(section, target)


def test_unequal_lengths_without_a_tokenizer_to_compare_are_refused(tmp_path: Path, target: Path) -> None:
    section = draft(tmp_path / "d", vocab_size=320)
    (tmp_path / "d" / "tokenizer.json").unlink()
    with pytest.raises(ModelError, match=r"has 320 token ids and .* has 287, but one of them has no tokenizer.json"):
        settings_of(section, target)


def test_an_adapter_is_not_a_draft(tmp_path: Path, target: Path) -> None:
    (tmp_path / "adapter_config.json").write_text("{}")
    (tmp_path / "adapter_model.safetensors").write_bytes(b"")
    section = SpeculationConfig(method="draft_model", model=str(tmp_path))
    with pytest.raises(ModelError, match="is a LoRA adapter, not a full model"):
        settings_of(section, target)


def test_a_draft_that_is_not_there_is_named(tmp_path: Path, target: Path) -> None:
    with pytest.raises(ModelError, match="absent: there is no such file or folder"):
        settings_of(SpeculationConfig(method="draft_model", model=str(tmp_path / "absent")), target)


def test_a_draft_with_fewer_positions_is_a_warning(
    tmp_path: Path, target: Path, caplog: pytest.LogCaptureFixture
) -> None:
    section = draft(tmp_path / "d", max_position_embeddings=128)
    with caplog.at_level(logging.WARNING):
        settings_of(section, target)
        assert "supports 128 tokens, but requests can have 256" in caplog.text
        caplog.clear()
        settings_of(section, target, max_model_len=128)
    assert caplog.text == ""


@pytest.mark.parametrize("method", ["eagle", "dflash", "dspark"])
def test_a_head_of_another_width_is_refused(tmp_path: Path, target: Path, method: str) -> None:
    (tmp_path / "config.json").write_text('{"hidden_size": 64}')
    (tmp_path / "model.safetensors").symlink_to(target / "model.safetensors")
    section = SpeculationConfig(method=method, model=str(tmp_path))
    with pytest.raises(ModelError, match=r"expects hidden states of size 64, but .* has size 32"):
        settings_of(section, target, use_gpu=True)
    edit(tmp_path / "config.json", target_hidden_size=32)
    assert settings_of(section, target, use_gpu=True)["method"] == method


@pytest.mark.parametrize(
    ("method", "head", "num_tokens"),
    [
        ("dflash", {"block_size": 16}, 15),
        ("dflash", {"dflash_config": {"block_size": 4}}, 3),
        ("dflash", {}, 7),
        ("dspark", {"block_size": 6}, 6),
        ("dspark", {"dspark_block_size": 5}, 5),
        ("dspark", {"block_size": 6, "speculators_config": {}}, 5),
        ("dspark", {"block_size": 6, "speculators_config": {}, "sample_from_anchor": True}, 6),
    ],
)
def test_a_block_head_proposes_what_it_was_trained_for(
    tmp_path: Path, target: Path, method: str, head: dict[str, Any], num_tokens: int
) -> None:
    (tmp_path / "config.json").write_text(json.dumps({"hidden_size": 32, **head}))
    (tmp_path / "model.safetensors").symlink_to(target / "model.safetensors")
    section = SpeculationConfig(method=method, model=str(tmp_path))
    assert settings_of(section, target, use_gpu=True)["num_speculative_tokens"] == num_tokens
    shorter = section.replace({"num_speculative_tokens": 2})
    assert settings_of(shorter, target, use_gpu=True)["num_speculative_tokens"] == 2


def test_dspark_needs_a_gpu(target: Path) -> None:
    with pytest.raises(ConfigError, match=r"^speculation\.method"):
        settings_of(SpeculationConfig(method="dspark", model=str(target)), target)


@pytest.mark.parametrize("use_gpu", [False, True])
def test_suffix_decoding_on_vllm_0_32_needs_its_package_and_never_pauses(
    target: Path, monkeypatch: pytest.MonkeyPatch, use_gpu: bool
) -> None:
    section = SpeculationConfig(method="suffix")
    monkeypatch.setattr("raylm.engines.speculative.find_spec", lambda _: None)
    with pytest.raises(ConfigError, match=r"^speculation\.method.* make suffix-decoding"):
        settings_of(section, target, use_gpu=use_gpu)
    monkeypatch.setattr("raylm.engines.speculative.find_spec", lambda _: object())
    assert settings_of(section, target, use_gpu=use_gpu) == {"method": "suffix", "num_speculative_tokens": 8}
    with pytest.raises(ConfigError, match=r"^speculation\.off_above"):
        settings_of(SpeculationConfig(method="suffix", off_above=4), target, use_gpu=use_gpu)


def test_vllm_0_36_has_its_own_suffix_decoding(target: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raylm.engines.versions.version", lambda _: "0.36.0")
    monkeypatch.setattr("raylm.engines.speculative.find_spec", lambda _: None)
    settings = settings_of(SpeculationConfig(method="suffix", off_above=4), target, use_gpu=True)
    assert settings["num_speculative_tokens_per_batch_size"] == [[1, 4, 8], [5, 5, 0]]


def test_multi_token_prediction_needs_layers_for_it(tmp_path: Path, target: Path) -> None:
    section = SpeculationConfig(method="mtp")
    with pytest.raises(ModelError, match="needs a model with multi-token prediction layers"):
        settings_of(section, target)
    build_tiny_model(tmp_path / "t")
    edit(tmp_path / "t" / "config.json", num_nextn_predict_layers=1)
    assert settings_of(section, tmp_path / "t", use_gpu=True) == {"method": "mtp", "num_speculative_tokens": 1}


@pytest.mark.parametrize(
    "keys",
    [
        {"model_type": "qwen3_5", "text_config": {"mtp_num_hidden_layers": 1}},
        {"model_type": "qwen3_5_text", "mtp_num_hidden_layers": 0},
        {"model_type": "qwen3_next"},
        {"model_type": "nemotron_h", "num_nextn_predict_layers": 1},
    ],
)
def test_a_draft_that_vllm_would_turn_into_mtp_is_refused(tmp_path: Path, target: Path, keys: dict[str, Any]) -> None:
    section = draft(tmp_path / "d")
    edit(tmp_path / "d/config.json", **keys)
    with pytest.raises(ModelError, match=r"can't be a draft model.* Set speculation.method=ngram, and remove"):
        settings_of(section, target)
    (tmp_path / "config.json").write_text('{"text_config": {"mtp_num_hidden_layers": 1}}')
    with pytest.raises(ModelError, match=r"Set speculation\.method=mtp, and remove"):
        settings_of(section, tmp_path)


def test_gemma_4s_assistant_is_narrower_than_its_target(tmp_path: Path, target: Path) -> None:
    as_draft = draft(tmp_path / "d", hidden_size=16)
    section = SpeculationConfig(method="mtp", model=as_draft.model)
    edit(tmp_path / "d/config.json", model_type="gemma4_assistant", backbone_hidden_size=32)
    assert settings_of(section, target)["model"] == as_draft.model
    with pytest.raises(ModelError, match=r"Set speculation\.method=mtp\."):
        settings_of(as_draft, target)
    edit(tmp_path / "d/config.json", backbone_hidden_size=64)
    with pytest.raises(ModelError, match="expects hidden states of size 64"):
        settings_of(section, target)


def test_a_relative_draft_is_made_absolute_for_replicas(
    tmp_path: Path, target: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    draft(tmp_path / "d")
    monkeypatch.chdir(tmp_path)
    assert make_draft_path_absolute(SpeculationConfig(method="draft_model", model="./d")).model == str(tmp_path / "d")
    assert make_draft_path_absolute(SpeculationConfig(method="ngram")).model is None


NGRAM = SpeculationConfig(method="ngram")
GIVEN = {"speculative_config": {"method": "ngram", "num_speculative_tokens": 2}}


@pytest.mark.parametrize(
    ("section", "engine", "use_gpu", "repaired"),
    [
        (NGRAM, {}, False, True),
        (NGRAM, {}, True, False),
        (None, GIVEN, False, True),
        (None, GIVEN, True, False),
        (None, {}, False, True),
        (None, {}, True, False),
        (None, {"speculative_config": None, "worker_extension_cls": "a.B"}, False, False),
        (None, {**GIVEN, "worker_extension_cls": "a.B"}, True, False),
    ],
)
def test_on_a_cpu_the_worker_extension_is_set_unless_the_user_sets_another(
    tiny_model_dir: Path, section: SpeculationConfig | None, engine: dict[str, Any], use_gpu: bool, repaired: bool
) -> None:
    found = make_speculation_options(section, str(tiny_model_dir), use_gpu=use_gpu, engine=engine)
    assert found.get("worker_extension_cls") == (CPU_WORKER_EXTENSION if repaired else None)
    assert ("speculative_config" in found) == (section is not None)


@pytest.mark.parametrize(
    ("section", "engine", "use_gpu", "said"),
    [
        (NGRAM, GIVEN, True, "engine.speculative_config: can't be combined with speculation"),
        (
            NGRAM,
            {"worker_extension_cls": "a.B"},
            True,
            "engine.worker_extension_cls: can't be combined with speculation",
        ),
        (None, {**GIVEN, "worker_extension_cls": "a.B"}, False, "needs on a CPU"),
    ],
)
def test_speculation_is_set_once(
    section: SpeculationConfig | None, engine: dict[str, Any], use_gpu: bool, said: str
) -> None:
    with pytest.raises(ConfigError, match=said):
        check_speculation_conflicts(section, engine, use_gpu=use_gpu)
    with pytest.raises(ConfigError, match=said):
        make_speculation_options(section, "m", use_gpu=use_gpu, engine=engine)


def test_the_replay_counts_accepted_and_rejected_drafts() -> None:
    prompt = list(range(20))
    assert replay(prompt, prompt[:9]) == {"tokens": 9, "passes": 3, "positions": 9}
    assert replay(prompt, [0, 1, 50, 51]) == {"tokens": 4, "passes": 4, "positions": 10}
