"""Merging an adapter into its base, with and without the embeddings of new tokens."""

import json
import shutil
from pathlib import Path
from typing import Any

import peft
import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

import raylm
from raylm.cli import main
from raylm.config.shared import ModelConfig
from raylm.config.trainer import LoraConfig
from raylm.errors import ModelError
from raylm.exporting.save import export_adapter
from raylm.models.load import load_model
from raylm.models.lora.apply import add_lora
from raylm.models.tokenizer import load_tokenizer
from raylm.models.vocabulary import get_new_token_ids
from tests.support.published_models import Published
from tests.support.small_updates import load
from tests.support.tiny_model import build_tiny_model, build_tokenizer

pytestmark = pytest.mark.integration

TOKENS = ["<|act|>", "<|obs|>", "<|end|>"]


def _adapter(folder: Path, *, tied: bool, new: bool = True) -> Any:
    """Creates a base, the base with three more tokens, and an adapter for it. Returns the adapted model."""
    base = build_tiny_model(folder / "base", tie_word_embeddings=tied)
    raylm.extend_vocabulary({"model": str(base), "output": str(folder / "extended"), "special": TOKENS})
    model = load_model(ModelConfig(path=str(folder / "extended")), torch.device("cpu"))
    adapted = add_lora(model, LoraConfig(rank=4, trainable_tokens=new), seed=0)
    torch.manual_seed(1)
    for parameter in adapted.parameters():
        if parameter.requires_grad:
            torch.nn.init.normal_(parameter, std=0.2)
    export_adapter(adapted, load_tokenizer(str(folder / "extended")), folder / "adapter")
    return adapted


@torch.no_grad()
def _logits(model: Any, last: int) -> torch.Tensor:
    return model.eval()(input_ids=torch.tensor([[5, 9, last - 2, 31, last - 1, last]]), use_cache=False).logits


@pytest.mark.parametrize("tied", [True, False])
@pytest.mark.parametrize("base", ["base", "extended"])
def test_the_merged_model_is_the_live_one_whatever_rows_the_base_has(tmp_path: Path, tied: bool, base: str) -> None:
    live = _adapter(tmp_path, tied=tied)
    raylm.merge_adapter(tmp_path / "adapter", tmp_path / "out", base=str(tmp_path / base))
    merged, tokenizer = (kind.from_pretrained(tmp_path / "out") for kind in (AutoModelForCausalLM, AutoTokenizer))
    last = tokenizer.convert_tokens_to_ids(TOKENS[-1])
    assert merged.config.vocab_size == len(tokenizer) == last + 1
    torch.testing.assert_close(_logits(merged, last), _logits(live, last), rtol=1e-4, atol=1e-4)
    assert (merged.lm_head.weight is merged.model.embed_tokens.weight) is tied
    assert get_new_token_ids(merged.config) == range(last - 2, last + 1)


def test_two_adapters_add_up_when_merged_in_turn(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Follows docs/exports.md#combine-two-adapters."""
    monkeypatch.chdir(tmp_path)
    base = str(build_tiny_model(tmp_path / "base"))
    for name, rank in (("sums", 8), ("shop", 4)):
        model = load_model(ModelConfig(path=base), torch.device("cpu"))
        adapted = add_lora(model, LoraConfig(rank=rank), seed=rank)
        for parameter in adapted.parameters():
            if parameter.requires_grad:
                torch.nn.init.normal_(parameter, std=0.2)
        export_adapter(adapted, load_tokenizer(base), tmp_path / name)
    raylm.merge_adapter("sums", "first")
    shutil.copytree("shop", "copy")
    Path("copy/base_weights.json").unlink()
    raylm.merge_adapter("copy", "both", base="first")

    both = peft.PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(base), "sums", adapter_name="sums")
    both.load_adapter("shop", adapter_name="shop")
    both.base_model.set_adapter(["sums", "shop"])
    merged = AutoModelForCausalLM.from_pretrained("both")
    torch.testing.assert_close(_logits(merged, 40), _logits(both, 40), rtol=1e-3, atol=1e-3)


@pytest.mark.parametrize("tied", [True, False])
def test_an_adapter_that_saved_whole_matrices_merges_too(tmp_path: Path, tied: bool) -> None:
    """Other tools save full matrices. Tied matrices that were trained separately."""
    _adapter(tmp_path, tied=tied)
    model = load_model(ModelConfig(path=str(tmp_path / "extended")), torch.device("cpu"))
    live = peft.get_peft_model(
        model, peft.LoraConfig(r=2, target_modules=["q_proj"], modules_to_save=["embed_tokens", "lm_head"])
    )
    torch.manual_seed(2)
    for parameter in live.parameters():
        if parameter.requires_grad:
            torch.nn.init.normal_(parameter, std=0.2)
    export_adapter(live, load_tokenizer(str(tmp_path / "extended")), tmp_path / "whole")
    raylm.merge_adapter(tmp_path / "whole", tmp_path / "out", base=str(tmp_path / "base"))
    merged = AutoModelForCausalLM.from_pretrained(tmp_path / "out")
    last = merged.config.vocab_size - 1
    torch.testing.assert_close(_logits(merged, last), _logits(live, last), rtol=1e-4, atol=1e-4)
    assert merged.lm_head.weight is not merged.model.embed_tokens.weight


def test_rows_that_are_nowhere_are_named(tmp_path: Path) -> None:
    _adapter(tmp_path, tied=True, new=False)
    with pytest.raises(ModelError, match=r"no weights in model.embed_tokens for token 287, which .*base also lacks"):
        raylm.merge_adapter(tmp_path / "adapter", tmp_path / "out", base=str(tmp_path / "base"))
    assert not (tmp_path / "out").exists()


def test_what_cannot_be_merged_says_so(tmp_path: Path, tiny_model_dir: Path) -> None:
    _adapter(tmp_path, tied=True)
    with pytest.raises(ModelError, match="is not an adapter folder"):
        raylm.merge_adapter(tiny_model_dir, tmp_path / "out")
    other = build_tiny_model(tmp_path / "other", hidden_size=64)
    (tmp_path / "adapter" / "base_weights.json").unlink()  # only shapes can tell for another tool's adapter
    with pytest.raises(ModelError, match=r"adapter: does not fit .*other: "):
        raylm.merge_adapter(tmp_path / "adapter", tmp_path / "out", base=str(other))


def test_the_command_merges_into_the_base_that_the_adapter_names(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    _adapter(tmp_path, tied=True)
    capsys.readouterr()  # what imports print
    assert main(["adapter", "merge", str(tmp_path / "adapter"), "--json", "--output", str(tmp_path / "out")]) == 0
    result = json.loads(capsys.readouterr().out)
    assert (result["output"], result["base"]) == (str(tmp_path / "out"), str(tmp_path / "extended"))
    assert (tmp_path / "out" / "model.safetensors").is_file()


def _saved_by_peft(folder: Path, base: Path, **settings: Any) -> Any:
    """Saves an adapter with plain PEFT, without a tokenizer. Returns the adapted model."""
    model = AutoModelForCausalLM.from_pretrained(base)
    live = peft.get_peft_model(model, peft.LoraConfig(**{"r": 4, "target_modules": ["q_proj", "up_proj"], **settings}))
    torch.manual_seed(3)
    for parameter in live.parameters():
        if parameter.requires_grad:
            torch.nn.init.normal_(parameter, std=0.2)
    live.save_pretrained(folder)
    return live


def test_an_adapter_of_plain_peft_merges_with_the_tokenizer_of_the_base(tmp_path: Path, tiny_model_dir: Path) -> None:
    live = _saved_by_peft(tmp_path / "adapter", tiny_model_dir)
    raylm.merge_adapter(tmp_path / "adapter", tmp_path / "out")
    merged = AutoModelForCausalLM.from_pretrained(tmp_path / "out")
    torch.testing.assert_close(_logits(merged, 286), _logits(live, 286), rtol=1e-4, atol=1e-4)
    assert len(AutoTokenizer.from_pretrained(tmp_path / "out")) == 287


@pytest.mark.parametrize("targets", [["lm_head"], ["embed_tokens"], ["lm_head", "embed_tokens", "q_proj"]])
def test_lora_on_one_of_two_tied_layers_does_not_change_the_other(
    tmp_path: Path, tiny_model_dir: Path, targets: list[str]
) -> None:
    live = _saved_by_peft(tmp_path / "adapter", tiny_model_dir, target_modules=targets)
    raylm.merge_adapter(tmp_path / "adapter", tmp_path / "out")
    merged = AutoModelForCausalLM.from_pretrained(tmp_path / "out")
    torch.testing.assert_close(_logits(merged, 286), _logits(live, 286), rtol=1e-4, atol=1e-4)
    assert merged.config.tie_word_embeddings is False  # vLLM goes by it


def test_a_base_whose_output_layer_has_a_bias_merges(tmp_path: Path) -> None:
    """Phi-2, GPT-J."""
    from transformers import PhiConfig, PhiForCausalLM

    tokenizer = build_tokenizer()
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 4}
    PhiForCausalLM(PhiConfig(vocab_size=len(tokenizer), bos_token_id=0, eos_token_id=0, **sizes)).save_pretrained(
        tmp_path / "base"
    )
    tokenizer.save_pretrained(tmp_path / "base")
    live = _saved_by_peft(tmp_path / "adapter", tmp_path / "base", target_modules=["q_proj", "fc1"])
    raylm.merge_adapter(tmp_path / "adapter", tmp_path / "out")
    merged = AutoModelForCausalLM.from_pretrained(tmp_path / "out")
    torch.testing.assert_close(_logits(merged, 286), _logits(live, 286), rtol=1e-4, atol=1e-4)


def test_embeddings_that_were_resized_for_the_adapter_merge(tmp_path: Path, tiny_model_dir: Path) -> None:
    model = AutoModelForCausalLM.from_pretrained(tiny_model_dir)
    model.resize_token_embeddings(320)
    live = peft.get_peft_model(model, peft.LoraConfig(r=2, target_modules=["q_proj"]))
    live.save_pretrained(tmp_path / "adapter")
    raylm.merge_adapter(tmp_path / "adapter", tmp_path / "out")
    merged = AutoModelForCausalLM.from_pretrained(tmp_path / "out")
    torch.testing.assert_close(_logits(merged, 319), _logits(live, 319), rtol=1e-4, atol=1e-4)


def _save_with_pad_token(folder: Path, target: str, *, tied: bool, size: int = 288, **tokens: str) -> torch.nn.Module:
    """Adds a pad token to a base with 287 tokens, and saves an adapter with plain PEFT. Returns the adapted model."""
    model = AutoModelForCausalLM.from_pretrained(build_tiny_model(folder / "base", tie_word_embeddings=tied))
    tokenizer = build_tokenizer()
    tokenizer.add_special_tokens({"pad_token": "[PAD]", **tokens})
    model.resize_token_embeddings(size)
    live = peft.get_peft_model(model, peft.LoraConfig(r=2, target_modules=[target], init_lora_weights=False))
    live.save_pretrained(folder / "adapter")
    tokenizer.save_pretrained(folder / "adapter")
    return live


@pytest.mark.parametrize(
    ("target", "tied", "size"), [("lm_head", False, 288), ("lm_head", True, 320), ("embed_tokens", False, 320)]
)
def test_an_adapter_with_an_added_pad_token_merges(tmp_path: Path, target: str, tied: bool, size: int) -> None:
    live = _save_with_pad_token(tmp_path, target, tied=tied, size=size)
    raylm.merge_adapter(tmp_path / "adapter", tmp_path / "out")
    merged = AutoModelForCausalLM.from_pretrained(tmp_path / "out")
    torch.testing.assert_close(_logits(merged, 286), _logits(live, 286), rtol=1e-4, atol=1e-3)
    assert AutoTokenizer.from_pretrained(tmp_path / "out").pad_token_id == 287


def test_a_pad_token_that_also_ends_turns_needs_its_embedding(tmp_path: Path) -> None:
    _save_with_pad_token(tmp_path, "lm_head", tied=False, eos_token="[PAD]")
    with pytest.raises(ModelError, match=r"no weights in model\.embed_tokens for token 287"):
        raylm.merge_adapter(tmp_path / "adapter", tmp_path / "out")


def test_tensors_that_match_no_module_are_refused(tmp_path: Path, tiny_model_dir: Path) -> None:
    from safetensors.torch import load_file, save_file

    prefix = "_orig_mod."
    _saved_by_peft(tmp_path / "adapter", tiny_model_dir)
    weights = tmp_path / "adapter" / "adapter_model.safetensors"
    tensors = load_file(weights)
    start = "base_model.model."
    save_file({start + prefix + name.removeprefix(start): tensor for name, tensor in tensors.items()}, weights)
    with pytest.raises(
        ModelError, match=r"adapter: does not fit .* has no module for 8 of its tensors, such as .*" + prefix
    ):
        raylm.merge_adapter(tmp_path / "adapter", tmp_path / "out")
    save_file(dict(list(tensors.items())[1:]), weights)
    with pytest.raises(ModelError, match=r"adapter: lacks .*lora_A"):
        raylm.merge_adapter(tmp_path / "adapter", tmp_path / "out")
    assert not (tmp_path / "out").exists()


def test_a_merged_model_has_the_type_of_the_weights_if_the_configuration_names_none(tmp_path: Path) -> None:
    """GPT-2."""
    base = build_tiny_model(tmp_path / "base")
    config = json.loads((base / "config.json").read_text())
    (base / "config.json").write_text(json.dumps({key: config[key] for key in config if key != "dtype"}))
    _saved_by_peft(tmp_path / "adapter", base)
    raylm.merge_adapter(tmp_path / "adapter", tmp_path / "out")
    assert AutoModelForCausalLM.from_pretrained(tmp_path / "out", dtype="auto").dtype == torch.float32


def test_weights_that_are_not_safetensors_and_quantized_bases_are_refused(tmp_path: Path) -> None:
    base = build_tiny_model(tmp_path / "base")
    _saved_by_peft(tmp_path / "adapter", base)
    config = json.loads((base / "config.json").read_text())
    (base / "config.json").write_text(json.dumps({**config, "quantization_config": {"quant_method": "bitsandbytes"}}))
    with pytest.raises(ModelError, match="is quantized"):
        raylm.merge_adapter(tmp_path / "adapter", tmp_path / "out")
    (tmp_path / "adapter" / "adapter_model.safetensors").rename(tmp_path / "adapter" / "adapter_model.bin")
    with pytest.raises(ModelError, match="pickle"):
        raylm.merge_adapter(tmp_path / "adapter", tmp_path / "out")


TARGETS = {"target_modules": ["q_proj", "v_proj"]}
MERGEABLE = {
    "dora": peft.LoraConfig(use_dora=True, **TARGETS),
    "pissa": peft.LoraConfig(init_lora_weights="pissa", **TARGETS),
    "saved_embeddings": peft.LoraConfig(**TARGETS),
    "lora_bias": peft.LoraConfig(lora_bias=True, **TARGETS),
    "trained_biases": peft.LoraConfig(bias="all", **TARGETS),
    "tied_embedding": peft.LoraConfig(modules_to_save=["embed_tokens"], **TARGETS),
    "tied_head": peft.LoraConfig(modules_to_save=["lm_head"], **TARGETS),
    "tokens": peft.TrainableTokensConfig(token_indices=[5, 9]),
    "adalora": peft.AdaLoraConfig(total_step=1, **TARGETS),
    "ia3": peft.IA3Config(),
    "loha": peft.LoHaConfig(**TARGETS),
    "lokr": peft.LoKrConfig(**TARGETS),
}


@pytest.mark.filterwarnings("ignore:.*LoRA tensor.* invalid shape")  # PEFT, about its own lora_bias
@pytest.mark.parametrize("name", MERGEABLE)
def test_other_tools_adapters_merge_into_a_bf16_base_without_rounding(name: str, tmp_path: Path) -> None:
    base = load(build_tiny_model(tmp_path / "base", attention_bias=True))
    for layer in base.model.layers:
        torch.nn.init.normal_(layer.self_attn.v_proj.bias)
    base.bfloat16().save_pretrained(tmp_path / "base")
    live = peft.get_peft_model(load(tmp_path / "base"), MERGEABLE[name])
    if saves_embeddings := name == "saved_embeddings":
        live.get_input_embeddings().requires_grad_()
    for parameter in live.parameters():
        if parameter.requires_grad:
            torch.nn.init.normal_(parameter, std=0.2)
    live.save_pretrained(tmp_path / "adapter", save_embedding_layers=saves_embeddings)
    raylm.merge_adapter(tmp_path / "adapter", tmp_path / "out", dtype="fp32")
    torch.testing.assert_close(_logits(load(tmp_path / "out"), 286), _logits(live, 286), rtol=1e-4, atol=1e-4)


@pytest.mark.parametrize(
    "config",
    [
        peft.LoraConfig(layer_replication=[(0, 2), (1, 2)]),
        peft.LoraConfig(alora_invocation_tokens=[5], task_type="CAUSAL_LM"),
        peft.PromptTuningConfig(num_virtual_tokens=2, task_type="CAUSAL_LM"),
    ],
)
def test_an_adapter_that_cannot_be_merged_is_refused(config: Any, tmp_path: Path, tiny_model_dir: Path) -> None:
    peft.get_peft_model(load(tiny_model_dir), config).save_pretrained(tmp_path / "adapter")
    with pytest.raises(ModelError) as raised:
        raylm.merge_adapter(tmp_path / "adapter", tmp_path / "out")
    assert raised.value.where == str(tmp_path / "adapter")
    assert not (tmp_path / "out").exists()


def test_a_hub_model_is_merged_in_the_commit_of_its_training(
    published: Published, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`main` has moved since, to a commit with other files."""
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    repository = tmp_path / "models--team--vision"
    trained = shutil.copytree(published("gemma4_e"), repository / "snapshots" / ("a" * 40))
    newer = repository / "snapshots" / ("b" * 40)
    newer.mkdir()
    (newer / "config.json").write_text("not to be read")
    (repository / "refs").mkdir()
    (repository / "refs/main").write_text(trained.name)
    adapted = add_lora(load_model(ModelConfig(path="team/vision"), torch.device("cpu")), LoraConfig(rank=4), seed=0)
    (repository / "refs/main").write_text(newer.name)
    export_adapter(adapted, load_tokenizer(str(trained)), tmp_path / "adapter")
    assert json.loads((tmp_path / "adapter/adapter_config.json").read_text())["revision"] == trained.name
    raylm.merge_adapter(tmp_path / "adapter", tmp_path / "out")
    assert (tmp_path / "out/preprocessor_config.json").is_file()
    assert trained.name not in (tmp_path / "out/config.json").read_text()
