"""Adapters that PEFT itself has saved give PEFT's loss in every command, or are refused with advice that works."""

import copy
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import peft
import pytest
import torch
from transformers import AutoConfig, AutoModelForCausalLM, AutoModelForImageTextToText

import raylm
from raylm.config.inference import InferenceConfig
from raylm.errors import ModelError
from raylm.inference.backends.weights import load_network
from raylm.models.lora.files import (
    SERVE_MERGED,
    TRAIN_ON_MERGED,
    check_adapter_folder,
    read_adapter,
    read_linear_shapes,
    translate_for_vllm,
)
from raylm.models.tokenizer import load_tokenizer
from raylm.rollouts.adapter_sync import _describe_adapter
from raylm.training.resolve import make_paths_absolute, resolve, resolve_with_tokenizer
from tests.support.families import CPU, FAMILIES, SMALL
from tests.support.published_models import build_published
from tests.support.suites import slow_after
from tests.support.tiny_model import build_tiny_model, build_tokenizer
from tests.support.vision_models import TOWER
from tests.trainer.support import ONE_MICRO_BATCH, Rows, make_config, run_in_process

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore::UserWarning:peft")]

BOTH = ["embed_tokens", "lm_head"]
NEW_IDS = [287, 288]


@dataclass(frozen=True)
class Recipe:
    """`trains` and `serves` say whether that works without merging."""

    lora: dict[str, Any] = field(default_factory=dict)
    base: dict[str, Any] = field(default_factory=dict)
    adds_tokens: bool = False
    is_bf16: bool = False
    trains: bool = False
    serves: bool = False


UNTIED = {"tie_word_embeddings": False}
RECIPES = {
    "plain": Recipe(trains=True, serves=True),
    "all-linear": Recipe({"target_modules": "all-linear"}, trains=True, serves=True),
    "rslora": Recipe({"use_rslora": True}, trains=True, serves=True),
    "rank_pattern": Recipe({"rank_pattern": {"v_proj": 2}, "alpha_pattern": {"q_proj": 3}}, trains=True, serves=True),
    "bf16": Recipe(is_bf16=True, trains=True, serves=True),
    "dora": Recipe({"use_dora": True}, trains=True),
    "saved": Recipe({"modules_to_save": BOTH}, UNTIED, trains=True),
    "saved-tied": Recipe({"modules_to_save": BOTH}),
    "saved-kept-tied": Recipe({"modules_to_save": BOTH, "ensure_weight_tying": True}, trains=True),
    "resized": Recipe(base=UNTIED, adds_tokens=True),
    "resized-tied": Recipe(adds_tokens=True),
    "resized-saved": Recipe({"modules_to_save": BOTH}, UNTIED, adds_tokens=True),
    "resized-saved-tied": Recipe({"modules_to_save": BOTH}, adds_tokens=True),
    "resized-saved-kept-tied": Recipe({"modules_to_save": BOTH, "ensure_weight_tying": True}, adds_tokens=True),
    "resized-saved-bf16": Recipe({"modules_to_save": BOTH}, adds_tokens=True, is_bf16=True),
    "resized-saved-head": Recipe({"modules_to_save": ["lm_head"]}, adds_tokens=True),
    "spare-rows-saved": Recipe({"modules_to_save": BOTH}, {**UNTIED, "vocab_size": 320}, adds_tokens=True),
    "tokens": Recipe({"trainable_token_indices": [5, 9]}, trains=True),
    "resized-tokens": Recipe({"trainable_token_indices": NEW_IDS}, UNTIED, adds_tokens=True),
    "resized-tokens-tied": Recipe({"trainable_token_indices": NEW_IDS}, adds_tokens=True),
    "lora-on-embeddings": Recipe({"target_modules": ["q_proj", *BOTH]}),
    "resized-lora-on-embeddings": Recipe({"target_modules": ["q_proj", *BOTH]}, UNTIED, adds_tokens=True),
    "bias": Recipe({"bias": "all"}, {"attention_bias": True}),
}


def _train_with_peft(model: Any, **settings: Any) -> Any:
    config = peft.LoraConfig(**{"r": 4, "target_modules": ["q_proj", "v_proj"], "task_type": "CAUSAL_LM", **settings})
    adapted = peft.get_peft_model(model, copy.deepcopy(config))
    torch.manual_seed(0)
    for parameter in adapted.parameters():
        if parameter.requires_grad:
            parameter.data += 0.2 * torch.randn_like(parameter)
    return adapted.eval()


@torch.no_grad()
def _compute_loss(model: Any, rows: Rows) -> float:
    losses = []
    for ids, mask in zip(rows.ids, rows.masks, strict=True):
        tokens = torch.from_numpy(ids).long()
        logits = model(input_ids=tokens[None], use_cache=False).logits[0, :-1]
        losses.append(torch.nn.functional.cross_entropy(logits, tokens[1:], reduction="none")[mask[1:]])
    return torch.cat(losses).mean().item()


def _load_for_inference(base: Path, adapter: Path | None) -> Any:
    """Loads a model as chat, generate and evaluate do."""
    config = InferenceConfig(model=str(base), adapter=adapter and str(adapter), dtype="float32", use_gpu=False)
    has_tokenizer = adapter and (adapter / "tokenizer_config.json").is_file()
    return load_network(config, CPU, load_tokenizer(str(adapter if has_tokenizer else base)))


def _train_one_step(base: Path, folder: Path, rows: Rows, *overrides: str) -> float:
    """Runs the checks of `raylm train`, and then a step. Returns the loss before that step."""
    (folder / "rows.jsonl").write_text('{"text": "hello world"}\n')
    step = ("training.max_steps=1", f"training.global_batch_size={len(rows.ids)}", ONE_MICRO_BATCH)
    config = make_config(base, folder / "run", "method=lora", f"data.train={folder / 'rows.jsonl'}", *step, *overrides)
    config = make_paths_absolute(config)
    resolve_with_tokenizer(resolve(config))
    return run_in_process(config, rows)[0]["train/loss"]


@pytest.mark.parametrize("name", RECIPES)
def test_a_recipe_has_pefts_loss(name: str, tmp_path: Path) -> None:
    recipe = RECIPES[name]
    base = build_tiny_model(tmp_path / "base", **recipe.base)
    adapter = tmp_path / "adapter"
    model = AutoModelForCausalLM.from_pretrained(base)
    rows = Rows(4)
    if recipe.adds_tokens:
        tokenizer = build_tokenizer()
        tokenizer.add_tokens(["<kind0>", "<kind1>"])
        tokenizer.save_pretrained(adapter)
        model.resize_token_embeddings(max(len(tokenizer), model.config.vocab_size), mean_resizing=False)
        rows.ids[0][-2:] = NEW_IDS
    adapted = _train_with_peft(model, **recipe.lora)
    if recipe.is_bf16:
        for parameter in filter(lambda weight: weight.requires_grad, adapted.parameters()):
            parameter.data = parameter.data.bfloat16()
    adapted.save_pretrained(adapter)
    expected = pytest.approx(_compute_loss(adapted.float(), rows), rel=1e-4)

    assert _compute_loss(_load_for_inference(base, adapter), rows) == expected
    merged = Path(raylm.merge_adapter(adapter, tmp_path / "merged").output)
    assert _compute_loss(AutoModelForCausalLM.from_pretrained(merged), rows) == expected
    assert len(load_tokenizer(str(merged))) == (289 if recipe.adds_tokens else 287)
    if recipe.serves:
        assert check_adapter_folder(str(adapter), str(base)) == 4
    else:
        with pytest.raises(ModelError) as refusal:
            check_adapter_folder(str(adapter), str(base))
        assert refusal.value.remedy == SERVE_MERGED
    if recipe.trains:
        assert _train_one_step(base, tmp_path, rows, f"lora.adapter={adapter}") == expected
    else:
        with pytest.raises(ModelError) as refusal:
            _train_one_step(base, tmp_path, rows, f"lora.adapter={adapter}")
        assert refusal.value.remedy == TRAIN_ON_MERGED
        assert _train_one_step(merged, tmp_path, rows) == expected


def test_merging_is_not_advised_where_it_fails(tiny_model_dir: Path, tmp_path: Path) -> None:
    config = peft.PromptTuningConfig(num_virtual_tokens=2, task_type="CAUSAL_LM")
    peft.get_peft_model(AutoModelForCausalLM.from_pretrained(tiny_model_dir), config).save_pretrained(tmp_path)
    with pytest.raises(ModelError, match="cannot be merged either"):
        check_adapter_folder(str(tmp_path), str(tiny_model_dir))
    with pytest.raises(ModelError, match="cannot be merged either"):
        _train_one_step(tiny_model_dir, tmp_path, Rows(4), f"lora.adapter={tmp_path}")


COMPOSED = {
    "gemma3": ("gemma3_text", TOWER),
    "llama4": ("llama4_text", {**TOWER, "intermediate_size": 128, "projector_output_dim": 32, "vision_output_dim": 32}),
    "idefics3": ("llama", TOWER),
}
"""With Qwen 3.5, one family for each place of the text decoder. Their towers have a `q_proj` too."""
TEXT_SETTINGS = {
    "suffixes": {},
    "patterns": {
        "target_modules": r".*(model|language_model)\.layers\.\d+\.self_attn\.[qv]_proj",
        "rank_pattern": {r"^model\.layers\.1\.self_attn\.v_proj": 2},
        "alpha_pattern": {r"^model\.layers.*q_proj": 3},
    },
    "saved": {"target_modules": "all-linear", "modules_to_save": BOTH},
}


def _build_both_classes(family: str, folder: Path) -> tuple[Path, Path]:
    """Writes a multimodal model, and the same text decoder as a text-only model. Returns their folders."""
    if family in COMPOSED:
        text, tower = COMPOSED[family]
        settings = {**SMALL, **FAMILIES[text].settings, "vocab_size": 320, "initializer_range": 0.1}
        if family == "llama4":
            settings["attention_chunk_size"] = 1024  # must hold a micro-batch
        text_config = copy.deepcopy({"model_type": text, **settings, "tie_word_embeddings": False})
        config = AutoConfig.for_model(family, text_config=text_config, vision_config=tower, tie_word_embeddings=False)
        whole = AutoModelForImageTextToText.from_config(config)
    else:
        whole = AutoModelForImageTextToText.from_pretrained(build_published(family, folder / "files"), dtype="float32")
    text_only = AutoModelForCausalLM.from_config(whole.config.text_config, dtype=torch.float32)
    decoder = whole.get_decoder()
    text_only.model.load_state_dict(getattr(decoder, "model", decoder).state_dict())
    text_only.lm_head.load_state_dict(whole.get_output_embeddings().state_dict())
    for model, name in ((whole, "whole"), (text_only, "text")):
        model.save_pretrained(folder / name)
        build_tokenizer().save_pretrained(folder / name)
    return folder / "whole", folder / "text"


@pytest.mark.parametrize(
    ("family", "trained_on", "settings"),
    slow_after(
        4,
        [
            *((family, trained, "suffixes") for family in ("qwen3_5", *COMPOSED) for trained in ("text", "whole")),
            ("qwen3_5", "text", "patterns"),
            ("qwen3_5", "text", "saved"),
            ("gemma3", "whole", "saved"),
            ("qwen3_5_moe", "text", "suffixes"),
        ],
    ),
)
def test_an_adapter_fits_the_other_class(family: str, trained_on: str, settings: str, tmp_path: Path) -> None:
    whole, text = _build_both_classes(family, tmp_path)
    if trained_on == "text":
        base, model = whole, AutoModelForCausalLM.from_pretrained(text)
    else:
        base, model = text, AutoModelForImageTextToText.from_pretrained(whole)
    adapter = tmp_path / "adapter"
    adapted = _train_with_peft(model, **TEXT_SETTINGS[settings])
    adapted.save_pretrained(adapter)
    rows = Rows(4)
    expected = pytest.approx(_compute_loss(adapted, rows), rel=1e-4)
    assert _compute_loss(_load_for_inference(base, None), rows) != expected

    assert _compute_loss(_load_for_inference(base, adapter), rows) == expected
    raylm.merge_adapter(adapter, tmp_path / "merged", base=base)
    assert _compute_loss(_load_for_inference(tmp_path / "merged", None), rows) == expected
    assert _train_one_step(base, tmp_path, rows, f"lora.adapter={adapter}", "export.enabled=true") == expected
    auto_class = AutoModelForImageTextToText if base == whole else AutoModelForCausalLM
    continued = peft.PeftModel.from_pretrained(auto_class.from_pretrained(base), tmp_path / "run/adapter")
    exported = _compute_loss(auto_class.from_pretrained(tmp_path / "run/export"), rows)
    assert _compute_loss(continued, rows) == pytest.approx(exported, rel=1e-4)
    if settings != "saved":
        assert check_adapter_folder(str(adapter), str(base)) == 4
        config = make_config(base, tmp_path / "online", "method=lora", f"lora.adapter={adapter}")
        _, shapes = _describe_adapter(config)  # for rollouts
        assert shapes == read_adapter(tmp_path / "run/adapter", "adapter")[1]
        translate_for_vllm(adapter, adapter, read_linear_shapes(str(base)))
        assert (
            _compute_loss(peft.PeftModel.from_pretrained(auto_class.from_pretrained(base), adapter), rows) == expected
        )
