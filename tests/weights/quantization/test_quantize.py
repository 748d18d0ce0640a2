"""`raylm export --quantize`: the folder fits its configuration, is read back, and is measured from its files."""

import json
import logging
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
import torch
import transformers
from pyarrow import feather
from safetensors.torch import load_file, save_file

import raylm
from examples.vision.tiny import build_model, write_data
from raylm.cli import main
from raylm.config.load import dump_yaml
from raylm.errors import ConfigError, ModelError
from raylm.models.export.probe import read_probe
from raylm.models.files.folder import list_model_files
from raylm.runs.run_dir import MARKER
from raylm.weights.quantization import folder_loss, quantize
from tests.support.published_models import compare_with_base, read_tensors
from tests.support.tiny_model import build_tiny_model, build_tokenizer
from tests.support.vision_models import TEXT, build_vision_model
from tests.training.support import Rows, make_config, run_in_process

pytestmark = pytest.mark.lengthy

IDS = torch.arange(20, 50)[None]


def _write_rows(file: Path, rows: Iterable[dict[str, Any]]) -> str:
    file.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return str(file)


def _chats(count: int, question: str = "who are you?") -> list[dict[str, Any]]:
    return [{"prompt": f"{question} {number}", "completion": f"the answer is {number}"} for number in range(count)]


def _run_directory(folder: Path, *overrides: str, **settings: Any) -> Path:
    """Returns a run with an untrained export."""
    export = build_tiny_model(folder / "export", **settings)
    (folder / MARKER).touch()
    (folder / "config.yaml").write_text(dump_yaml(make_config(export, folder, *overrides)))
    return folder


def _change_weights(folder: Path, change: Callable[[dict[str, torch.Tensor]], dict[str, torch.Tensor]]) -> Path:
    save_file(change(load_file(folder / "model.safetensors")), folder / "model.safetensors", {"format": "pt"})
    return folder


def _text_model(folder: Path, model_type: str, auto_class: str = "AutoModelForCausalLM", **settings: Any) -> Path:
    tokenizer = build_tokenizer()
    config = transformers.AutoConfig.for_model(model_type, **{**TEXT, "vocab_size": len(tokenizer), **settings})
    torch.manual_seed(0)
    getattr(transformers, auto_class).from_config(config).save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    return folder


def _qwen2_vl(folder: Path) -> Path:
    """Without the processor, which needs torchvision. The tower has a fused `qkv`."""
    rope = {"rope_type": "default", "rope_theta": 10000.0, "mrope_section": [4, 6, 6]}
    config = transformers.Qwen2VLConfig(
        text_config={**TEXT, "vocab_size": 320, "eos_token_id": 2, "rope_parameters": rope},
        vision_config={"depth": 1, "embed_dim": 32, "hidden_size": 64, "num_heads": 2},
    )
    transformers.AutoModelForImageTextToText.from_config(config).save_pretrained(folder)
    build_tokenizer().save_pretrained(folder)
    return folder


def _without_prefix(folder: Path) -> Path:
    """The files of a base model have no `model.` in their names."""
    model = build_tiny_model(folder)
    return _change_weights(model, lambda weights: {key.removeprefix("model."): weights[key] for key in weights})


MODELS: dict[str, tuple[Callable[[Path], Path], str, str]] = {
    "llava": (lambda folder: build_vision_model("llava", folder), "ImageTextToText", "int8"),
    "gemma3": (lambda folder: build_vision_model("gemma3", folder), "ImageTextToText", "fp8"),
    "qwen2_vl": (_qwen2_vl, "ImageTextToText", "int4"),
    "smolvlm": (build_model, "ImageTextToText", "int8"),
    "reward": (
        lambda folder: _text_model(folder, "llama", "AutoModelForSequenceClassification", num_labels=1),
        "SequenceClassification",
        "int8",
    ),
    "projections": (lambda folder: _text_model(folder, "opt", ffn_dim=64, word_embed_proj_dim=32), "CausalLM", "int4"),
    "no_prefix": (_without_prefix, "CausalLM", "int8"),
}


@pytest.mark.parametrize("name", MODELS)
def test_transformers_finds_every_tensor_that_the_configuration_declares(name: str, tmp_path: Path) -> None:
    build, task, kind = MODELS[name]
    model = build(tmp_path / "model")
    data = _write_rows(tmp_path / "rows.jsonl", [{"text": f"row number {number}"} for number in range(20)])
    raylm.quantize(model, tmp_path / kind, kind, data if kind == "int4" else None)
    auto_class = getattr(transformers, f"AutoModelFor{task}")
    quantized, report = auto_class.from_pretrained(tmp_path / kind, output_loading_info=True)
    assert not report["missing_keys"]
    assert not report["unexpected_keys"]
    scales = [key for key in load_file(tmp_path / kind / "model.safetensors") if key.endswith("weight_scale")]
    assert len(scales) == (12 if name == "projections" else 14)
    expected = auto_class.from_pretrained(model)(IDS).logits
    assert (quantized(IDS).logits - expected).norm() < (0.5 if kind == "int4" else 0.15) * expected.norm()


def test_ignore_also_fits_the_names_that_vllm_gives_to_layers(tmp_path: Path) -> None:
    """vLLM has other prefixes, and joins q, k and v in towers too."""
    from compressed_tensors.utils.match import match_name

    raylm.quantize(build_vision_model("llava", tmp_path / "model"), tmp_path / "int8", "int8")
    ignore = json.loads((tmp_path / "int8/config.json").read_text())["quantization_config"]["ignore"]
    is_ignored = {
        "vision_tower.vision_model.encoder.layers.0.self_attn.qkv_proj": True,
        "multi_modal_projector.linear_1": True,
        "language_model.lm_head": True,
        "language_model.model.layers.0.self_attn.qkv_proj": False,
        "language_model.model.layers.1.mlp.gate_up_proj": False,
    }
    assert {name: any(match_name(name, pattern) for pattern in ignore) for name in is_ignored} == is_ignored


@pytest.mark.integration
@pytest.mark.parametrize(("name", "kind"), [("qwen3_5", "int4"), ("qwen3_5", "fp8"), ("qwen3_5_one_file", "int8")])
def test_qwen_3_5_keeps_its_gates_its_fp32_tensors_its_tower_and_mtp(
    name: str, kind: str, published: Callable[[str], Path], tmp_path: Path
) -> None:
    from compressed_tensors.utils.match import match_name

    data = _write_rows(tmp_path / "rows.jsonl", [{"text": f"row number {number}"} for number in range(20)])
    raylm.quantize(published(name), tmp_path / kind, kind, data if kind == "int4" else None)
    layers = {key.removesuffix(".weight_scale") for key in read_tensors(tmp_path / kind) if key.endswith("_scale")}
    assert {layer.removeprefix("model.language_model.layers.") for layer in layers} == {
        *(f"0.linear_attn.{part}" for part in ("in_proj_qkv", "in_proj_z", "out_proj")),
        *(f"1.self_attn.{part}_proj" for part in "qkvo"),
        *(f"{block}.mlp.{part}_proj" for block in "01" for part in ("gate", "up", "down")),
    }
    differences = compare_with_base(published(name), tmp_path / kind)
    assert {key.rpartition(".")[0] for keys in differences.values() for key in keys} == layers
    ignore = json.loads((tmp_path / kind / "config.json").read_text())["quantization_config"]["ignore"]
    block = "language_model.model.layers.0.linear_attn"
    is_ignored = {
        f"{block}.in_proj_a": True,
        f"{block}.in_proj_b": True,
        f"{block}.in_proj_qkv": False,
        f"{block}.in_proj_z": False,
        "mtp.fc": True,
        "mtp.layers.0.mlp.down_proj": True,
        "visual.blocks.0.attn.qkv": True,
    }
    assert {layer: any(match_name(layer, pattern) for pattern in ignore) for layer in is_ignored} == is_ignored


@pytest.mark.integration
@pytest.mark.parametrize("name", ["qwen3_5_moe", "gpt_oss"])
def test_published_experts_are_refused_before_a_conversion(
    name: str, published: Callable[[str], Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    with pytest.raises(ModelError, match="has experts, which cannot be quantized") as raised:
        raylm.quantize(published(name), tmp_path / "int8", "int8")
    assert raised.value.where == str(published(name))
    assert not list(tmp_path.rglob("*.safetensors"))


def _quantized(folder: Path) -> Path:
    return Path(raylm.quantize(build_tiny_model(folder.with_name("original")), folder, "int8").folder)


def _without_a_layer(folder: Path) -> Path:
    model = build_tiny_model(folder)
    return _change_weights(model, lambda weights: {key: weights[key] for key in weights if "1.mlp.up" not in key})


def _with_nan(folder: Path) -> Path:
    key = "model.layers.1.mlp.up_proj.weight"
    return _change_weights(build_tiny_model(folder), lambda weights: {**weights, key: weights[key] * torch.nan})


def _with_pooling(folder: Path) -> Path:
    (build_tiny_model(folder) / "modules.json").write_text("[]")
    return folder


@pytest.mark.parametrize(
    ("build", "message"),
    [
        (_quantized, "is already quantized"),
        (_without_a_layer, r"has no weights for model\.layers\.1\.mlp\.up_proj\.weight"),
        (lambda folder: _text_model(folder, "llama", "AutoModel"), r"has no weights for lm_head\.weight"),
        (_with_nan, "NaN or infinite"),
        (_with_pooling, "sentence-transformers"),
        (lambda folder: _text_model(folder, "mixtral", num_local_experts=2), "has experts"),
        (lambda folder: _text_model(folder, "lfm2", layer_types=["conv", "full_attention"]), "has convolutions"),
    ],
)
def test_a_model_that_cannot_be_quantized_leaves_no_files(
    build: Callable[[Path], Path], message: str, tmp_path: Path
) -> None:
    model = build(tmp_path / "model")
    before = set(tmp_path.iterdir())
    with pytest.raises(ModelError, match=message):
        raylm.quantize(model, tmp_path / "fp8", "fp8")
    assert set(tmp_path.iterdir()) == before


@pytest.mark.parametrize("key", ["model.layers.1.mlp.up_proj.weight_scale", "model.norm.weight"])
def test_a_folder_with_one_wrong_tensor_does_not_get_its_name(
    key: str, tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from raylm.models.export.shards import write_shards

    def write_wrongly(tensors: Iterable[tuple[str, torch.Tensor]], folder: Path, *, num_bytes: int) -> None:
        changed = ((name, tensor * 1.01 if name == key else tensor) for name, tensor in tensors)
        write_shards(changed, folder, num_bytes=num_bytes)

    monkeypatch.setattr(quantize, "write_shards", write_wrongly)
    with pytest.raises(ModelError, match=f"reads different values for {key.removesuffix('_scale')}"):
        raylm.quantize(tiny_model_dir, tmp_path / "int8", "int8")
    assert not list(tmp_path.iterdir())


def test_weights_that_no_loader_reads_are_not_copied(tmp_path: Path) -> None:
    """Mistral's repositories have all weights a second time, under other names."""
    model = build_tiny_model(tmp_path / "model")
    save_file({"layers.0.attention.wq.weight": torch.ones(32, 32)}, model / "consolidated.safetensors")
    raylm.quantize(model, tmp_path / "new/int8", "int8")
    assert "layers.0.attention.wq.weight" not in load_file(tmp_path / "new/int8/model.safetensors")


def _evaluate(folder: Path, data: str, limit: int | None = None) -> float:
    settings = {"model": str(folder), "data": data, "metrics": "nll", "sample_completions": 1, "max_rows": limit}
    lines = Path(raylm.evaluate({**settings, "output": str(folder.with_name("evals"))}).folders[folder.name])
    rows = [json.loads(line) for file in lines.glob("*.jsonl") for line in file.read_text().splitlines()]
    return sum(row["nats"] for row in rows) / sum(row["tokens"] for row in rows)


@pytest.mark.parametrize("kind", ["fp8", "int8", "int4"])
@pytest.mark.integration
def test_the_losses_are_those_of_raylm_evaluate_also_after_long_prompts(kind: str, tmp_path: Path) -> None:
    data = _write_rows(tmp_path / "rows.jsonl", _chats(3, "x" * 600))
    run = _run_directory(tmp_path / "run", f"data.train={data}", f"data.eval={data}", max_position_embeddings=1024)
    transformers.AutoModelForCausalLM.from_pretrained(run / "export", dtype="bfloat16").save_pretrained(run / "export")
    result = raylm.quantize(run, tmp_path / kind, kind)
    assert result.loss_before == pytest.approx(_evaluate(run, data), abs=1e-6)
    assert result.loss_after == pytest.approx(_evaluate(tmp_path / kind, data), abs=1e-6)
    assert result.loss_after != result.loss_before


@pytest.mark.parametrize(
    ("rows", "reason"),
    [
        (None, "there is no validation set"),
        ([{"prompt": "a", "chosen": "b", "rejected": "c"}], "is a preference pair"),
        (_chats(1, "x" * 300), "256"),
    ],
)
def test_one_line_says_why_there_is_no_loss(
    rows: list[dict[str, Any]] | None, reason: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    overrides = [f"data.eval={_write_rows(tmp_path / 'rows.jsonl', rows)}"] if rows else []
    run = _run_directory(tmp_path / "run", *overrides)
    assert main(["export", str(run), "--quantize", str(tmp_path / "int8"), "type=int8"]) == 0
    (line,) = [line for line in capsys.readouterr().out.splitlines() if line.startswith("loss")]
    assert "not measured" in line
    assert reason in line


def test_of_a_large_dataset_the_line_names_the_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(folder_loss, "MAX_CHARACTERS", 100)
    data = _write_rows(tmp_path / "rows.jsonl", _chats(20))
    result = raylm.quantize(build_tiny_model(tmp_path / "model"), tmp_path / "int8", "int8", data)
    assert result.loss_note == f"8 rows of {data}, max_rows=8"
    assert result.loss_after == pytest.approx(_evaluate(tmp_path / "int8", data, limit=8), abs=1e-6)


def _calibration_tokens(caplog: pytest.LogCaptureFixture) -> int:
    (line,) = [line for line in caplog.messages if line.startswith("calibrating with")]
    return int(line.split()[2].replace(",", ""))


@pytest.mark.parametrize(
    "rows",
    [
        [{"prompt": f"what is {number} + 1?"} for number in range(9)],
        [{"messages": [{"role": "user", "content": f"question {number}"}]} for number in range(9)],
        [{"prompt": f"question {number}", "chosen": "yes", "rejected": "no"} for number in range(9)],
        [{"text": "longer than data.max_seq_len " * 9}],
    ],
    ids=["prompts", "questions", "pairs", "long"],
)
def test_each_kind_of_row_calibrates_and_few_tokens_warn(
    rows: list[dict[str, Any]], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    run = _run_directory(tmp_path / "run", f"data.train={_write_rows(tmp_path / 'rows.jsonl', rows)}")
    with caplog.at_level(logging.INFO, "raylm"):
        raylm.quantize(run, tmp_path / "int4")
    assert _calibration_tokens(caplog) > 100
    assert "too few for a good calibration" in caplog.text


@pytest.mark.integration
def test_rows_with_images_calibrate_and_have_a_loss(tmp_path: Path) -> None:
    result = raylm.quantize(build_model(tmp_path / "model"), tmp_path / "int4", data=str(write_data(tmp_path, 4)))
    assert result.loss_after == pytest.approx(result.loss_before, rel=0.1)


def test_recorded_rollouts_calibrate_without_the_dataset(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    run = _run_directory(tmp_path / "run")
    (run / "rollouts").mkdir()
    table = pa.table({"prompt_ids": [[5] * 10] * 50, "completion_ids": [list(range(10, 100))] * 50})
    feather.write_feather(table, run / "rollouts/batch-000000.feather")
    with caplog.at_level(logging.INFO, "raylm"):
        raylm.quantize(run, tmp_path / "int4")
    assert _calibration_tokens(caplog) == 5000
    assert "too few" not in caplog.text


@pytest.mark.parametrize("rows", [None, [{"unknown": 1}]], ids=["missing", "unusable"])
def test_without_usable_rows_one_line_asks_for_data(rows: list[dict[str, Any]] | None, tmp_path: Path) -> None:
    if rows:
        _write_rows(tmp_path / "rows.jsonl", rows)
    run = _run_directory(tmp_path / "run", f"data.train={tmp_path / 'rows.jsonl'}")
    with pytest.raises(ConfigError, match="data=FILE"):
        raylm.quantize(run, tmp_path / "int4")
    assert not (tmp_path / "int4").exists()


def test_the_folder_has_its_own_card_and_probe(tiny_model_dir: Path, tmp_path: Path) -> None:
    config = make_config(tiny_model_dir, tmp_path / "run", "export.enabled=true")
    run_in_process(config, Rows())
    (tmp_path / "run/config.yaml").write_text(dump_yaml(config))
    result = raylm.quantize(tmp_path / "run", tmp_path / "int8", "int8")
    probe = read_probe(tmp_path / "int8")
    assert probe
    assert probe.written != probe.trained
    assert result.kept_ratio == probe.kept_ratio == pytest.approx(1, abs=0.05)
    card = tmp_path / "int8/README.md"
    assert "quantized to int8" in card.read_text()
    assert "## Versions" in card.read_text()
    assert card in list_model_files(card.parent)
    assert raylm.export_gguf(tmp_path / "run", tmp_path / "f32.gguf", "f32").kept_ratio == pytest.approx(1, abs=1e-3)


def test_a_change_that_a_gguf_file_loses_is_reported(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """The base model has few distinct weights, so that rounding returns to them."""
    torch.manual_seed(0)

    def on_grid(weight: torch.Tensor) -> torch.Tensor:
        return torch.randint_like(weight, -7, 8) / 64 if weight.ndim == 2 else weight

    base = _change_weights(build_tiny_model(tmp_path / "base"), lambda old: {key: on_grid(old[key]) for key in old})
    overrides = ["export.enabled=true", "export.dtype=fp32", "optimizer.learning_rate=2e-5"]
    config = make_config(base, tmp_path / "run", *overrides)
    run_in_process(config, Rows())
    result = raylm.export_gguf(tmp_path / "run/export", tmp_path / "bf16.gguf", "bf16")
    assert result.kept_ratio is not None
    assert result.kept_ratio < 0.9
    assert any(record.levelname == "WARNING" and "fine-tuning update" in record.message for record in caplog.records)


def test_a_quantized_folder_is_no_input_for_gguf(tmp_path: Path) -> None:
    with pytest.raises(ModelError, match="is already quantized"):
        raylm.export_gguf(_quantized(tmp_path / "int8"), tmp_path / "model.gguf")
