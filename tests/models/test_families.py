"""Model families with tiny random models: packed sequences train like single ones with eager attention.

`pytest tests/models/test_families.py --write-docs` writes the table of docs/models.md.
"""

from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import AutoConfig
from transformers.models.auto import AutoModelForCausalLM

from raylm.config.shared import ModelConfig
from raylm.config.trainer import LoraConfig, OptimizerConfig
from raylm.errors import ModelError
from raylm.models.attention.packed import SEGMENTS
from raylm.models.load import check_chunked_attention, load_model
from raylm.models.lora.apply import add_lora
from raylm.objectives.load import check_outputs
from raylm.objectives.module import LossModule
from raylm.objectives.probe import PackingError
from raylm.objectives.roles import POLICY, ModelUse
from raylm.optim.build import build_optimizer
from raylm.trainer.methods.lisa import Lisa
from raylm.trainer.step import train_step
from raylm.trainer.strategies.base import SingleStrategy
from tests.support.families import BATCH, CPU, EXPERTS, FAMILIES, build_config, build_random_model, compute_eager_losses
from tests.support.probe import start_probe
from tests.trainer.support import make_config

pytestmark = pytest.mark.integration

DOCS = Path(__file__).parents[2] / "docs" / "models.md"
END = "<!-- end families -->\n"
USUAL_MODULES = {"attention": {"q_proj", "k_proj", "v_proj", "o_proj"}, "MLP": {"gate_proj", "up_proj", "down_proj"}}


def _without(family: str, settings: dict[str, Any], off: dict[str, Any]) -> Any:
    """Returns the eager model without a feature, which is a setting or a part of the names of parameters."""
    config = build_config(family, settings)
    model = build_random_model(
        family, {**settings, **{key: value for key, value in off.items() if hasattr(config, key)}}, "eager"
    )
    for key in off:
        if not hasattr(config, key):
            found = [parameter for name, parameter in model.named_parameters() if key in name]
            assert found, f"{family} has no {key}"
            for parameter in found:
                parameter.data.fill_(off[key])
    return model


@pytest.mark.parametrize("family", FAMILIES)
def test_packed_rows_equal_eager_attention_one_sequence_at_a_time(family: str) -> None:
    row = FAMILIES[family]
    module = LossModule(build_random_model(family, row.settings)).eval()
    plain = build_random_model(family, row.settings, "eager")
    start_probe(module).check_attention(packing=True)
    loss = module(BATCH)[0]
    expected = compute_eager_losses(plain)
    torch.testing.assert_close(loss, expected.sum(), rtol=1e-5, atol=0)
    with torch.no_grad():
        for feature, off in row.features.items():
            change = (
                compute_eager_losses(_without(family, row.settings, off)) - expected
            ).abs().mean() / expected.mean()
            assert change > 0.01, f"the losses hardly depend on {feature}: {change:.1%}"
    loss.backward()
    expected.sum().backward()
    gradients = {name: parameter.grad for name, parameter in module.model.named_parameters()}
    for name, parameter in plain.named_parameters():
        if parameter.grad is not None:
            largest = float(parameter.grad.abs().max())
            torch.testing.assert_close(gradients[name], parameter.grad, rtol=0, atol=1e-4 * largest + 1e-6, msg=name)


@pytest.mark.parametrize("family", FAMILIES)
def test_each_method_trains(family: str, request: pytest.FixtureRequest) -> None:
    row = FAMILIES[family]
    for method in ("full", "lora", "lisa"):
        model = build_random_model(family, row.settings)
        module = LossModule(add_lora(model, LoraConfig(), seed=0) if method == "lora" else model).train()
        strategy = SingleStrategy(
            module, lambda named: build_optimizer(named, OptimizerConfig(learning_rate=0.01)), CPU
        )
        if method == "lora":
            adapted = sorted(
                {name.partition(".lora_")[0].rpartition(".")[2] for name, _ in module.named_trainable_parameters()}
            )
        if method == "lisa":
            lisa = Lisa(make_config(Path("model"), Path("unused"), "method=lisa", "lisa.num_active_layers=1"))
            strategy.train_only(lisa.select_parameters(module, 0))
        torch.manual_seed(0)  # some families have dropout
        losses = [train_step(strategy, [BATCH], max_grad_norm=1, precision="fp32", step=n).loss for n in range(3)]
        assert losses[-1] < losses[0] * 0.99, method
    texts = [row.models, f"`{family}`", _format_modules(adapted), ", ".join(row.features)]
    _check_docs(family, f"| {' | '.join(texts)} |\n", write=request.config.getoption("--write-docs"))


def _format_modules(names: list[str]) -> str:
    """Lists modules, with one word for each complete group that most families have."""
    groups = [group for group, members in USUAL_MODULES.items() if members <= set(names)]
    return ", ".join([*groups, *(name for name in names if not any(name in USUAL_MODULES[one] for one in groups))])


def _check_docs(family: str, line: str, *, write: bool) -> None:
    """Checks the line of a family in docs/models.md, or writes it."""
    lines = [one for one in DOCS.read_text(encoding="utf-8").splitlines(keepends=True) if f" `{family}` " not in one]
    if write:
        lines.insert(lines.index(END), line)
        DOCS.write_text("".join(lines), encoding="utf-8")
    assert line in DOCS.read_text(encoding="utf-8"), "run: pytest tests/models/test_families.py --write-docs"


@pytest.mark.parametrize(
    ("family", "settings", "error"),
    [
        ("llama4_text", {"attention_chunk_size": 8, "intermediate_size_mlp": 48, **EXPERTS}, ModelError),
        ("stablelm", {}, ModelError),
        ("bloom", {}, PackingError),
    ],
)
def test_other_families_need_a_mask_or_cannot_pack(
    family: str, settings: dict[str, Any], error: type[ModelError]
) -> None:
    module = LossModule(build_random_model(family, settings)).eval()
    probe = start_probe(module)
    with pytest.raises(error) as refusal:
        probe.check_attention(packing=True)
    if not isinstance(refusal.value, PackingError):
        module.model.config._attn_implementation = "sdpa"
        probe.check_attention(packing=True)


@pytest.mark.parametrize(("family", "chosen"), [("gpt_neox_japanese", "eager"), ("llama", SEGMENTS)])
def test_auto_chooses_an_implementation_that_the_model_runs_with(family: str, chosen: str, tmp_path: Path) -> None:
    """The first does not support other attention functions."""
    AutoModelForCausalLM.from_config(build_config(family, {})).save_pretrained(tmp_path)
    model = load_model(ModelConfig(path=str(tmp_path)), CPU)
    assert model.config._attn_implementation == chosen
    start_probe(LossModule(model)).check_attention(packing=True)


@pytest.mark.parametrize("family", ["stablelm", "nemotron"])
def test_auto_trains_with_a_mask_where_segments_is_wrong(family: str) -> None:
    """The layers of these models do not pass the boundaries of sequences to the attention function."""
    module = LossModule(build_random_model(family, {})).eval()
    check_outputs(module, ModelUse(POLICY, ModelConfig(path=family)), torch.device("cpu"), "fp32")
    assert module.model.config._attn_implementation == "sdpa"
    start_probe(module).check_attention(packing=True)


def test_chunked_attention_needs_rows_within_one_chunk() -> None:
    config = AutoConfig.for_model("llama4_text", num_hidden_layers=4, attention_chunk_size=8192)
    check_chunked_attention(config, 8192)
    with pytest.raises(ModelError, match="in chunks of 8192 tokens"):
        check_chunked_attention(config, 2 * 8192)
    check_chunked_attention(AutoConfig.for_model("llama"), 2 * 8192)
