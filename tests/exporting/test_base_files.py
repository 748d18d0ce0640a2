"""Written models have the names, shapes and data types of their base's files, and the bytes of untrained tensors.

`pytest tests/exporting/test_base_files.py -k docs --write-docs` writes the list of tested forms in docs/models.md.
"""

import logging
import re
import shutil
from pathlib import Path

import pytest
import torch
from safetensors.torch import save_file
from transformers import AutoConfig, AutoModelForCausalLM

import raylm
from raylm.config.shared import ModelConfig
from raylm.config.speculative import SpeculationConfig
from raylm.engines.speculative import make_speculative_config
from raylm.errors import ModelError
from raylm.exporting.base_files import report_differences
from raylm.exporting.gguf_writer import write_gguf
from raylm.exporting.save import export_model
from raylm.models.files.folder import read_json
from raylm.models.files.weight_files import find_weight_files
from raylm.models.load import load_model
from raylm.utils.display import details
from tests.support.published_models import FORMS, Published, build_published, compare_with_base, read_tensors, store_as
from tests.support.ranks import Ranks, train_rank
from tests.support.small_updates import LORA, build_bf16_model, compute_log_probs, load, train_and_export
from tests.support.tiny_model import build_tokenizer
from tests.trainer.support import CPU, Rows, make_config

DOCS = Path(__file__).parents[2] / "docs" / "models.md"
MODEL_NAMES = {
    "qwen3_tied": "small Qwen 3",
    "qwen3_moe": "Qwen 3 MoE",
    "mixtral": "Mixtral",
    "qwen3_5_one_file": "small Qwen 3.5",
    "qwen3_5": "Qwen 3.5",
    "qwen3_5_moe": "Qwen 3.5 MoE",
    "glm4_moe": "GLM 4.5",
    "gemma4_e": "Gemma 4 E2B and E4B",
    "gemma4_moe": "Gemma 4 26B-A4B",
    "gpt_oss": "GPT-OSS",
    "qwen3_moe_fp8": "Qwen 3 MoE in FP8",
    "deepseek_v3": "DeepSeek V3",
}
"""Name of a form -> the models that are published in it."""
FULLY_TRAINED = ("qwen3_tied", "qwen3_5_moe", "glm4_moe", "gemma4_e", "gpt_oss")
FULL = "training.method=full"
SHORT = ("training.max_steps=1", "training.global_batch_size=8", "optimizer.learning_rate=2e-2")
MTP_LAYER = "model.layers.3."
"""Of GLM."""
NEVER_TRAINED = (
    r"^mtp\.|^model\.layers\.3\.|e_score_correction_bias|visual\.blocks|vision_tower|audio"
    r"|language_model\.layers\.[23]\.self_attn\.[kv]_"
)
PUBLISHED_SETTINGS = (
    "num_nextn_predict_layers",
    "mtp_num_hidden_layers",
    "global_head_dim",
    "num_global_key_value_heads",
)


def find_base(folder: Path) -> Path:
    """Returns the folder that exports must match: for FP8 and MXFP4, the converted one."""
    return find_weight_files(ModelConfig(path=str(folder)), download=False)[0].parent


def list_changed(base: Path, export: Path) -> list[str]:
    """Returns the keys with other bytes than in the base, after checking that nothing else differs."""
    differences = compare_with_base(find_base(base), export)
    assert differences.keys() <= {"bytes"}, differences
    stored, written = (read_json(folder / "config.json") for folder in (base, export))
    assert written["dtype"] == written.get("text_config", written)["dtype"] == "bfloat16"
    assert "quantization_config" not in written
    for key in PUBLISHED_SETTINGS:
        assert written.get("text_config", written).get(key) == stored.get("text_config", stored).get(key), key
    return differences.get("bytes", [])


def list_adapted(run: Path) -> list[str]:
    names = {key.removeprefix("base_model.model.").partition(".lora_")[0] for key in read_tensors(run / "adapter")}
    return sorted(f"{name}.weight" for name in names)


def assert_only_trained_changed(base: Path, export: Path, frozen: str = "^$") -> None:
    changed = list_changed(base, export)
    assert [key for key in changed if re.search(f"{NEVER_TRAINED}|{frozen}", key)] == []
    assert any("q_proj" in key for key in changed)


def list_warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.message for record in caplog.records if "export" in record.name and record.levelno > logging.INFO]


def write_unchanged(base: Path, target: Path, *, scores: bool = False) -> None:
    model = load_model(ModelConfig(path=str(base)), CPU, scores=scores)
    export_model(model, build_tokenizer(), target, dtype=torch.bfloat16, end_tokens=[])
    report_differences(model, target)


def assert_mtp_is_refused(folder: Path) -> None:
    with pytest.raises(ModelError, match="has none"):
        make_speculative_config(SpeculationConfig(method="mtp"), str(folder), use_gpu=True)


@pytest.fixture(autouse=True)
def _set_up(caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("HF_HOME", str(tmp_path / "cache"))
    caplog.set_level(logging.INFO, "raylm")
    monkeypatch.setattr(details, "handlers", [caplog.handler])  # a run sends these only to its events


@pytest.fixture(scope="module")
def small_glm(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """With few experts, because each tensor takes time."""
    return build_published("glm4_moe", tmp_path_factory.mktemp("glm"), n_routed_experts=4, num_experts_per_tok=2)


@pytest.mark.parametrize(
    "name",
    [pytest.param(name, marks=pytest.mark.integration if name == "glm4_moe" else pytest.mark.slow) for name in FORMS],
)
def test_an_adapter_changes_only_its_modules(
    name: str, published: Published, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    run = train_and_export(published(name), tmp_path / "run", *LORA, *SHORT)
    raylm.merge_adapter(run / "adapter", tmp_path / "merged")
    for folder in (run / "export", tmp_path / "merged"):
        assert list_changed(published(name), folder) == list_adapted(run)
        assert f"{folder} has the same names, shapes and data types as its base." in caplog.messages
    assert ("converted form" in caplog.text) == (find_base(published(name)) != published(name))
    assert list_warnings(caplog) == []
    ids = list(range(20, 50))
    trained = compute_log_probs(find_base(published(name)), ids, adapter=run / "adapter")
    error, update = (
        compute_log_probs(folder, ids) - trained for folder in (run / "export", find_base(published(name)))
    )
    assert error.abs().median() < 0.1 * update.abs().median()  # rounding can send a few tokens to other experts


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if name == "qwen3_tied" else pytest.mark.slow) for name in FULLY_TRAINED]
)
def test_full_training_keeps_the_form(
    name: str, published: Published, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The first export is from the weights in memory, and the second from the checkpoint."""
    run = train_and_export(published(name), tmp_path / "run", FULL, *SHORT)
    assert_only_trained_changed(published(name), run / "export")
    first = shutil.copytree(run / "export", tmp_path / "first")
    raylm.export(run)
    assert compare_with_base(first, run / "export") == {}
    assert list_warnings(caplog) == []


def test_the_docs_list_the_tested_forms(request: pytest.FixtureRequest) -> None:
    full = ", ".join(MODEL_NAMES[name] for name in FORMS if name in FULLY_TRAINED)
    lora = ", ".join(MODEL_NAMES[name] for name in FORMS if name not in FULLY_TRAINED)
    items = f"- **Tested with LoRA and full fine-tuning:** {full}.\n- **Only tested with LoRA:** {lora}.\n"
    text = DOCS.read_text(encoding="utf-8")
    expected = re.sub(r"(?s)(?<=<!-- forms -->\n).*(?=<!-- end forms -->)", items, text)
    if request.config.getoption("--write-docs"):
        DOCS.write_text(expected, encoding="utf-8")
    assert items in DOCS.read_text(encoding="utf-8"), "run this test with --write-docs"


FREEZE = "training.freeze=[mlp, embed_tokens]"
LISA = ("training.method=lisa", "lisa.num_active_layers=1")


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [("training.method=qlora",), LISA, (FULL, FREEZE), (FULL, FREEZE, "training.ema_decay=0.5")],
    ids="-".join,
)
def test_each_method_keeps_the_form(settings: tuple[str, ...], small_glm: Path, tmp_path: Path) -> None:
    run = train_and_export(small_glm, tmp_path, *settings, *SHORT, "training.precision=bf16")
    assert_only_trained_changed(small_glm, run / "export", r"mlp|embed_tokens" if FREEZE in settings else "^$")
    if "training.method=qlora" in settings:  # no weight has passed through 4 bits
        assert list_changed(small_glm, run / "export") == list_adapted(run)


@pytest.mark.slow
@pytest.mark.parametrize(
    "strategy",
    [("fsdp",), ("deepspeed", "deepspeed.stage=3")],
    ids="-".join,
)
def test_each_strategy_keeps_the_form(strategy: tuple[str, ...], pool: Ranks, small_glm: Path, tmp_path: Path) -> None:
    settings = [f"training.strategy={strategy[0]}", *strategy[1:], "cluster.num_workers=2", "training.precision=bf16"]
    config = make_config(small_glm, tmp_path, *settings, FULL, FREEZE, *SHORT, "export.enabled=true")
    pool.run(2, train_rank, config, Rows())
    assert_only_trained_changed(small_glm, tmp_path / "export", r"mlp|embed_tokens")


@pytest.mark.slow
def test_a_run_that_changes_nothing_keeps_the_experts_of_all_tokens(published: Published, tmp_path: Path) -> None:
    @torch.no_grad()
    def select_experts(model: torch.nn.Module) -> torch.Tensor:
        selected = []
        for name, module in model.named_modules():
            if name.endswith(".experts"):
                module.register_forward_pre_hook(lambda _, inputs: selected.append(inputs[1].sort().values))
        model(torch.arange(3, 300)[None])
        return torch.cat(selected)

    base = published("glm4_moe")
    run = train_and_export(base, tmp_path, *LORA, *SHORT, "optimizer.learning_rate=1e-30")
    assert list_changed(base, run / "export") == []
    expected = select_experts(load(base))
    assert torch.equal(select_experts(load(run / "export")), expected)
    assert not torch.equal(select_experts(load(base).bfloat16().float()), expected)


def test_keys_without_the_prefix_of_the_model_stay_and_are_not_copied(tmp_path: Path) -> None:
    """As in the files of GPT-2, which also have its attention masks."""
    config = AutoConfig.for_model(
        "gpt2", n_embd=16, n_layer=1, n_head=2, vocab_size=320, bos_token_id=0, eos_token_id=0
    )
    AutoModelForCausalLM.from_config(config).bfloat16().save_pretrained(tmp_path / "base")
    tensors = {key.removeprefix("transformer."): value for key, value in read_tensors(tmp_path / "base").items()}
    tensors["h.0.attn.bias"] = torch.full((4,), -torch.inf)
    save_file(tensors, tmp_path / "base/model.safetensors", metadata={"format": "pt"})
    write_unchanged(tmp_path / "base", tmp_path / "out")
    assert compare_with_base(tmp_path / "base", tmp_path / "out") == {}


def test_a_tensor_has_a_wider_type_than_in_the_base_only_to_keep_its_change(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    base = store_as(build_bf16_model(tmp_path / "base"), "norm", torch.float16)
    model = load_model(ModelConfig(path=str(base)), CPU)
    model.model.norm.weight.data += 1e-5
    export_model(model, build_tokenizer(), tmp_path / "out", dtype=torch.bfloat16, end_tokens=[])
    assert compare_with_base(base, tmp_path / "out", r"^model\.norm") == {"dtype": ["model.norm.weight"]}
    report_differences(model, tmp_path / "out")
    assert "uses float32 instead of its base's data type in 1 tensor (model.norm.weight)." in caplog.text


def test_a_lost_or_reshaped_tensor_is_a_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    model = load_model(ModelConfig(path=str(build_bf16_model(tmp_path / "base"))), CPU)
    tensors = read_tensors(tmp_path / "base")
    del tensors["model.norm.weight"]
    tensors["model.embed_tokens.weight"] = tensors["model.embed_tokens.weight"][:-1]
    save_file(tensors, tmp_path / "model.safetensors")
    report_differences(model, tmp_path)
    assert list_warnings(caplog) == [
        f"{tmp_path} is missing the names of 1 tensor (model.norm.weight) from its base.",
        f"{tmp_path} has a different shape from its base in 1 tensor (model.embed_tokens.weight).",
    ]


def test_a_model_is_written_without_the_files_of_its_base(
    small_glm: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    base = shutil.copytree(small_glm, tmp_path / "base")
    model = load_model(ModelConfig(path=str(base)), CPU)
    shutil.rmtree(base)
    export_model(model, build_tokenizer(), tmp_path / "out", dtype=torch.bfloat16, end_tokens=[])
    report_differences(model, tmp_path / "out")
    mtp_keys = sorted(key for key in read_tensors(small_glm) if key.startswith(MTP_LAYER))
    assert compare_with_base(small_glm, tmp_path / "out") == {"missing": mtp_keys}
    assert f"omits {len(mtp_keys)} tensors" in list_warnings(caplog)[0]
    assert_mtp_is_refused(tmp_path / "out")


def test_a_reward_model_gets_no_copies(published: Published, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    write_unchanged(published("qwen3_tied"), tmp_path / "out", scores=True)
    differences = compare_with_base(published("qwen3_tied"), tmp_path / "out")
    assert differences == {"missing": ["lm_head.weight"], "added": ["score.weight"]}
    assert "omits 1 tensor (lm_head.weight) from its base, because the base is not a Qwen3ForSeq" in caplog.text
    assert "has 1 tensor (score.weight) that its base lacks" in caplog.text
    assert list_warnings(caplog) == []


def test_new_tokens_keep_an_mtp_layer_unless_it_has_its_own_embeddings(
    published: Published, small_glm: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    tokens = [f"<new_{number}>" for number in range(40)]  # more than the unused rows of the embeddings
    for base in (published("qwen3_5"), small_glm):
        output = tmp_path / base.name
        raylm.extend_vocabulary({"model": str(base), "output": str(output), "tokens": tokens})
        differences = compare_with_base(base, output, "embed_tokens|lm_head")
        assert len(differences.pop("shape")) == 2
        assert f"{output} has a different vocabulary size from its base in 2 tensors" in caplog.text
        if base == small_glm:
            assert differences == {"missing": sorted(key for key in read_tensors(base) if key.startswith(MTP_LAYER))}
            assert "because they lack the new tokens" in caplog.text
            assert_mtp_is_refused(output)
        else:
            assert differences == {}
            assert read_json(output / "config.json")["text_config"]["mtp_num_hidden_layers"] == 1
    assert list_warnings(caplog) == []


def test_a_gguf_file_has_no_copied_tensor(tmp_path: Path) -> None:
    """llama.cpp refuses a file with a tensor that it does not use. Llama 2 stores the frequencies of positions."""
    base = build_bf16_model(tmp_path / "base")
    write_gguf(base, tmp_path / "plain.gguf", "f16")
    unused = {"model.layers.0.self_attn.rotary_emb.inv_freq": torch.ones(4), "v_head.weight": torch.ones(1, 4)}
    save_file(read_tensors(base) | unused, base / "model.safetensors", metadata={"format": "pt"})
    write_gguf(base, tmp_path / "copies.gguf", "f16")
    assert (tmp_path / "copies.gguf").stat().st_size == (tmp_path / "plain.gguf").stat().st_size
