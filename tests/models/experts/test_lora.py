"""LoRA on experts, compared with PEFT's own forward pass on one sequence at a time."""

import json
import warnings
from pathlib import Path
from typing import Any

import peft
import pytest
import torch
from torch import Tensor

from raylm.config.shared import ModelConfig
from raylm.config.trainer import LoraConfig, TrainerConfig
from raylm.data.batching.batch import collate
from raylm.errors import ConfigError, ModelError
from raylm.exporting.merge import run_merge
from raylm.exporting.save import export_adapter
from raylm.models.experts.lora import find_expert_adapters
from raylm.models.flops import list_matrices
from raylm.models.gradient_checkpointing import enable_checkpointing
from raylm.models.load import build_meta_model, load_model, load_model_config
from raylm.models.lora import targets
from raylm.models.lora.apply import add_lora
from raylm.models.lora.files import adopt_adapter_settings, check_adapter_folder, check_cpu_lora_support
from raylm.models.lora.load import continue_adapter
from raylm.models.structure import get_decoder_blocks
from raylm.objectives.module import LossModule
from raylm.training.checks.method import check_method
from raylm.utils.device import autocast
from tests.models.experts.support import GroupedProducts
from tests.support.families import FAMILIES, build_random_model
from tests.support.published_models import FORMS, Published, build_published
from tests.support.small_updates import LORA, load, train_and_export
from tests.support.tiny_model import build_tokenizer
from tests.trainer.support import CPU, make_config

pytestmark = pytest.mark.integration

SEQUENCES = [torch.randint(3, 300, (size,), generator=torch.Generator().manual_seed(size)) for size in (21, 6, 30)]
BATCH = collate([ids.int().numpy() for ids in SEQUENCES], [(ids > 0).numpy() for ids in SEQUENCES])
EXPERTS = LoraConfig(rank=4, alpha=8, expert_rank=3, expert_alpha=5)
FEED_FORWARD = ("q_proj", "gate_proj", "up_proj", "down_proj")


def build_adapted(base: Path, config: LoraConfig) -> Any:
    """Returns a model whose adapters have an effect."""
    model = add_lora(load_model(ModelConfig(path=str(base)), CPU), config, seed=0)
    for name, parameter in model.named_parameters():
        if "lora_B" in name:
            torch.nn.init.normal_(parameter, std=0.1)
    return model


def load_with_peft(base: Path, adapter: Path) -> Any:
    """Loads an adapter without raylm's forward passes."""
    model = load_model(ModelConfig(path=str(base), attention="eager"), CPU, experts_implementation="eager")
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", message=r"The following \w+ keys did not match")
        return peft.PeftModel.from_pretrained(model, adapter, is_trainable=True)


def get_gradients(model: Any) -> dict[str, Tensor]:
    return {name: parameter.grad for name, parameter in model.named_parameters() if parameter.requires_grad}


def list_adapted(model: Any) -> set[str]:
    """Returns the names of the adapted parts within the last decoder block."""
    block = f"layers.{model.config.get_text_config().num_hidden_layers - 1}."
    names = (name.partition(block)[2] for name, _ in model.named_parameters() if "lora_A" in name and block in name)
    return {name.partition(".lora_A")[0] for name in names}


def build_unquantized(name: str, folder: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setitem(FORMS, name, type(FORMS[name])(FORMS[name].model_type, FORMS[name].settings))
    return build_published(name, folder)


@pytest.mark.parametrize(
    ("form", "recomputes"),
    [
        ("glm4_moe", True),
        ("gpt_oss", False),
        *(
            pytest.param(form, True, marks=pytest.mark.slow)
            for form in ("qwen3_moe", "mixtral", "qwen3_5_moe", "gemma4_moe", "gpt_oss", "deepseek_v3")
        ),
    ],
)
def test_gradients_equal_those_of_peft(
    form: str, recomputes: bool, published: Published, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    base = (
        build_unquantized(form, tmp_path / "b", monkeypatch) if form in ("gpt_oss", "deepseek_v3") else published(form)
    )
    model = build_adapted(base, EXPERTS)
    export_adapter(model, build_tokenizer(), tmp_path / "adapter")
    enable_checkpointing(model.get_base_model(), TrainerConfig(gradient_checkpointing=recomputes))
    LossModule(model).train()(BATCH)[0].backward()
    reference = load_with_peft(base, tmp_path / "adapter")
    for ids in SEQUENCES:
        logits = reference(input_ids=ids[None], use_cache=False).logits[0]
        torch.nn.functional.cross_entropy(logits[:-1], ids[1:], reduction="sum").backward()
    gradients = get_gradients(model)
    expected = get_gradients(reference)
    assert gradients.keys() == expected.keys()
    assert sum(".experts." in name for name in gradients) == 8
    assert max((gradients[name] - expected[name]).norm() / expected[name].norm() for name in expected) < 1e-5


def test_the_backward_pass_needs_a_quarter_of_the_memory_of_peft(published: Published, tmp_path: Path) -> None:
    """With two tokens per expert, and no frozen weights among the counted tensors."""
    model = build_adapted(published("qwen3_moe"), EXPERTS)
    export_adapter(model, build_tokenizer(), tmp_path / "adapter")

    def count_saved_bytes(adapted: Any) -> int:
        saved: list[Tensor] = []
        weights, experts = torch.rand(8, 8).topk(2)
        with torch.autograd.graph.saved_tensors_hooks(saved.append, lambda _: torch.empty(0)):
            find_expert_adapters(adapted)[0](torch.randn(8, 64, requires_grad=True), experts, weights)
        storages = {tensor.untyped_storage() for tensor in saved}
        return sum(storage.nbytes() for storage in storages - {one.untyped_storage() for one in adapted.parameters()})

    assert (
        count_saved_bytes(model) < count_saved_bytes(load_with_peft(published("qwen3_moe"), tmp_path / "adapter")) / 4
    )


def test_all_products_follow_autocast_and_disabled_adapters_have_no_effect(published: Published) -> None:
    module = LossModule(build_adapted(published("glm4_moe"), EXPERTS))
    plain = LossModule(load_model(ModelConfig(path=str(published("glm4_moe"))), CPU))
    with torch.no_grad(), autocast("bf16", CPU), GroupedProducts() as products:
        assert module(BATCH)[0] != plain(BATCH)[0]
        with module.model.disable_adapter():
            assert module(BATCH)[0] == plain(BATCH)[0]
    assert products.dtypes == {torch.bfloat16}


def add_to_meta_model(base: Path, **settings: Any) -> Any:
    return add_lora(build_meta_model(ModelConfig(path=str(base))), LoraConfig(**settings), seed=0)


def test_shared_experts_get_adapters_with_the_routed_ones_and_routers_never(published: Published) -> None:
    attention = {f"self_attn.{letter}_proj" for letter in "qkvo"}
    shared = {f"mlp.shared_expert.{part}_proj" for part in ("gate", "up", "down")}
    assert list_adapted(add_to_meta_model(published("qwen3_5_moe"))) == attention
    model = add_to_meta_model(published("qwen3_5_moe"), expert_rank="auto")
    assert list_adapted(model) == attention | shared | {"mlp.experts", "mlp.experts.base_layer"}


@pytest.mark.parametrize(("use_rslora", "scale"), [(False, 32 / 16), (True, 32 / 4)])
def test_by_default_the_experts_of_a_token_share_the_rank_and_have_the_scale_of_other_adapters(
    use_rslora: bool, scale: float, published: Published
) -> None:
    model = add_to_meta_model(published("glm4_moe"), expert_rank="auto", use_rslora=use_rslora)
    layer = find_expert_adapters(model)[0]
    assert layer.r["default"] == 16 // 8
    assert layer.scaling["default"] == pytest.approx(scale)
    name = "base_model.model.model.layers.1.mlp.experts.lora_A.default.weight"
    assert list_matrices(model)[name].elements == 8 * 2 * 32


@pytest.mark.parametrize("settings", [{"expert_rank": 2}, {"target_modules": ["q_proj", "shared_experts.down_proj"]}])
def test_modules_that_an_older_peft_takes_for_experts_are_listed_as_parameters(
    settings: dict[str, Any], published: Published
) -> None:
    config = add_to_meta_model(published("glm4_moe"), **settings).peft_config["default"]
    assert "model.layers.1.mlp.shared_experts.down_proj.weight" in config.target_parameters


def test_named_modules_are_never_replaced_by_the_experts(published: Published, monkeypatch: pytest.MonkeyPatch) -> None:
    model = add_to_meta_model(published("glm4_moe"), target_modules=FEED_FORWARD)
    shared = {f"mlp.shared_experts.{name}" for name in FEED_FORWARD[1:]}
    assert list_adapted(model) == {"self_attn.q_proj", *shared}
    monkeypatch.setattr(targets, "_is_taken_for_experts", lambda *_: False)  # as if PEFT had a new rule
    with pytest.raises(ModelError, match=r"PEFT has also adapted model\.layers\.1\.mlp\.experts\.down_proj"):
        add_to_meta_model(published("glm4_moe"), target_modules=FEED_FORWARD)


@pytest.mark.parametrize(
    ("form", "settings", "message"),
    [
        ("qwen3_tied", ["lora.expert_rank=auto"], "has no experts that LoRA can train"),
        ("qwen3_moe", ["lora.target_modules=[q_proj,up_proj]"], "up_proj match no linear.*lora.expert_rank=auto"),
        (
            "qwen3_moe",
            ["lora.expert_rank=2", "lora.dropout=0.1"],
            "lora.expert_rank can't be combined with lora.dropout",
        ),
        (
            "qwen3_moe",
            ["lora.expert_rank=2", "lora.use_dora=true"],
            "lora.expert_rank can't be combined with lora.use_dora",
        ),
        ("qwen3_moe", ["lora.expert_alpha=2"], "lora.expert_alpha has no effect"),
        ("qwen3_moe", ["lora.expert_rank=2", "optimizer.name=soap"], "all expert adapters in a layer as one"),
        ("qwen3_moe", ["lora.expert_rank=2", "lora.rank_pattern={'.*_proj': 8}"], r"matches .*experts\.gate_up_proj"),
        ("glm4_moe", ["lora.target_modules=[up_proj]", "lora.dropout=0.1"], r"neither dropout nor DoRA for .*up_proj"),
    ],
)
def test_refusals(form: str, settings: list[str], message: str, published: Published, tmp_path: Path) -> None:
    def check(*overrides: str) -> None:
        config = make_config(published(form), tmp_path, "training.method=lora", *overrides)
        check_method(config, load_model_config(config.model))

    check(*settings[:-1])
    with pytest.raises((ConfigError, ModelError), match=message):
        check(*settings)


@pytest.mark.slow
def test_a_run_exports_and_merges_its_experts_and_its_adapter_continues(
    published: Published, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    base = published("glm4_moe")
    settings = ("lora.expert_rank=auto", "lora.rank_pattern={q_proj: 8}", "training.max_steps=3", "export.dtype=fp32")
    run = train_and_export(base, tmp_path / "run", *LORA, *settings, "optimizer.learning_rate=3e-2")
    run_merge(run / "adapter", tmp_path / "merged", None, "fp32")
    assert "cannot be compared" not in caplog.text
    section = adopt_adapter_settings(LoraConfig(adapter=str(run / "adapter"), expert_rank="auto"))
    assert (section.expert_rank, section.expert_alpha, section.rank_pattern) == (1, 8.0, {"q_proj": 8})
    continued = continue_adapter(load_model(ModelConfig(path=str(base)), CPU), section)
    with torch.no_grad():
        expected = load_with_peft(base, run / "adapter")(SEQUENCES[0][None]).logits
        assert (load(base)(SEQUENCES[0][None]).logits - expected).abs().max() > 1
        for model in (load(run / "export"), load(tmp_path / "merged"), continued):
            assert (model(SEQUENCES[0][None]).logits - expected).abs().max() < 1e-4
    with pytest.raises(ModelError, match=r"adapts experts .* Merge it"):
        check_adapter_folder(str(run / "adapter"), str(base))
    with pytest.raises(ModelError, match="does not support it for the experts"):
        adopt_adapter_settings(LoraConfig(adapter=str(run / "adapter"), dropout=0.1))
    file = run / "adapter" / "adapter_config.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"target_parameters": ["mlp.gate.weight"]}))
    with pytest.raises(ModelError, match="which raylm does not train"):
        adopt_adapter_settings(LoraConfig(adapter=str(run / "adapter")))


def test_an_adapter_on_the_experts_of_llama_4_is_not_continued(tmp_path: Path) -> None:
    """They lack the interface that raylm's forward pass needs."""
    settings = FAMILIES["llama4_text"].settings
    peft_config = peft.LoraConfig(target_modules=[], target_parameters=["experts.down_proj"])
    peft.get_peft_model(build_random_model("llama4_text", settings), peft_config).save_pretrained(tmp_path)
    with pytest.raises(ModelError, match=r"a parameter of model\.layers\.0\.feed_forward\.experts, which raylm does"):
        continue_adapter(
            build_random_model("llama4_text", settings), adopt_adapter_settings(LoraConfig(adapter=str(tmp_path)))
        )


def test_on_cpus_a_model_with_experts_is_served_without_adapters(published: Published) -> None:
    check_cpu_lora_support(str(published("gemma4_e")))
    with pytest.raises(ModelError, match=r"has experts, so vLLM cannot run it with an adapter on CPUs. Merge it"):
        check_cpu_lora_support(str(published("gemma4_moe")))


def test_a_compiled_model_has_the_same_gradients_in_bf16(published: Any) -> None:
    model = build_adapted(published("qwen3_moe"), EXPERTS)
    module = LossModule(model).train()
    weights = [weight for weight in module.parameters() if weight.requires_grad]

    def compute_gradient() -> Tensor:
        with autocast("bf16", CPU):
            loss = module(BATCH)[0]
        return torch.cat([gradient.flatten() for gradient in torch.autograd.grad(loss, weights)])

    expected = compute_gradient()
    for block in get_decoder_blocks(model):  # the rest of a block takes a minute to compile
        block.mlp.experts.compile(dynamic=True)
    assert (compute_gradient() - expected).norm() < 0.05 * expected.norm()
