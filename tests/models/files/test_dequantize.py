"""FP8, MXFP4 and bitsandbytes 4-bit files become bf16 files in the cache, once."""

import json
import logging
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import save_file
from torch import Tensor

from raylm.config.shared import ModelConfig
from raylm.errors import ModelError
from raylm.models.files.folder import read_json
from raylm.models.files.opened import resolve_local_model
from raylm.models.files.weight_files import (
    check_conversion,
    find_weight_files,
    resolve_engine_folder,
    resolve_weights_folder,
)
from raylm.models.load import load_as_stored, load_model_config, read_stored_dtype
from raylm.storage.files import get_user_cache
from raylm.storage.locks import lock_file
from tests.support.published_models import FP8_BLOCK, read_tensors

Published = Callable[[str], Path]

FP8 = {"quant_method": "fp8", "weight_block_size": [2, 2]}
CODES = torch.arange(1.0, 10.0).view(3, 3).to(torch.float8_e4m3fn)
SCALES = torch.tensor([[1.0, 2.0], [4.0, 0.5]])
SCALED = [[1, 2, 6], [4, 5, 12], [28, 32, 4.5]]
DOUBLED = [[2, 4, 6], [8, 10, 12], [14, 16, 18]]
BLOCKS = {"a_blocks": torch.zeros(1, 2, 1, 16, dtype=torch.uint8), "a_scales": torch.ones(1, 2, 1, dtype=torch.uint8)}


@pytest.fixture(autouse=True)
def cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("HF_HOME", str(tmp_path / "cache"))
    return get_user_cache()


def write_files(folder: Path, tensors: dict[str, Tensor], quantization: dict[str, Any] = FP8, **keys: Any) -> Path:
    """Writes each tensor into its own file, so that no scale is in the file of its weight."""
    folder.mkdir(exist_ok=True)
    for key, tensor in tensors.items():
        save_file({key: tensor}, folder / f"{key}.safetensors")
    index = {"weight_map": {key: f"{key}.safetensors" for key in tensors}}
    (folder / "model.safetensors.index.json").write_text(json.dumps(index))
    (folder / "config.json").write_text(json.dumps({"quantization_config": quantization, **keys}))
    return folder


def convert(model: Path | str, revision: str | None = None) -> Path:
    return Path(resolve_weights_folder(ModelConfig(path=str(model), revision=revision)))


def list_folders(cache: Path) -> list[str]:
    return sorted(path.name for path in cache.glob("*") if path.name != "locks")


@pytest.mark.integration
@pytest.mark.parametrize("name", ["qwen3_moe_fp8", "gpt_oss"])
def test_with_whole_blocks_the_bytes_are_those_of_transformers(name: str, published: Published) -> None:
    from transformers import AutoModelForCausalLM, FineGrainedFP8Config, Mxfp4Config

    settings = Mxfp4Config(dequantize=True) if name == "gpt_oss" else FineGrainedFP8Config(dequantize=True)
    theirs = AutoModelForCausalLM.from_pretrained(published(name), dtype=torch.bfloat16, quantization_config=settings)
    ours = load_as_stored(ModelConfig(path=str(published(name)))).state_dict()
    assert ours.keys() == theirs.state_dict().keys()
    for key, expected in theirs.state_dict().items():
        assert torch.equal(ours[key].view(torch.uint8), expected.view(torch.uint8)), key


@pytest.mark.parametrize(
    ("quant_type", "nested", "blocksize", "storage", "shape"),
    [
        ("nf4", True, 64, torch.uint8, (130, 192)),
        ("fp4", False, 128, torch.bfloat16, (6, 128)),
        ("nf4", False, 64, torch.uint8, (9, 45)),
    ],
)
def test_4_bit_weights_match_bitsandbytes(
    quant_type: str,
    nested: bool,
    blocksize: int,
    storage: torch.dtype,
    shape: tuple[int, int],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    from bitsandbytes.functional import dequantize_4bit, quantize_4bit

    monkeypatch.setattr("raylm.models.files.dequantize._NUM_BNB_BLOCKS", 4)
    weight = torch.randn(shape, generator=torch.Generator().manual_seed(0))
    with torch.compiler.set_stance("force_eager"):  # bitsandbytes would compile a kernel for the odd shape
        packed, state = quantize_4bit(
            weight, blocksize=blocksize, compress_statistics=nested, quant_type=quant_type, quant_storage=storage
        )
        expected = {"a.weight": dequantize_4bit(packed, state).bfloat16()}
    tensors = {"a.weight": packed, **{f"a.weight.{key}": value for key, value in state.as_dict(packed=True).items()}}
    model = write_files(tmp_path / "model", tensors, {"load_in_4bit": True})
    torch.testing.assert_close(read_tensors(convert(model)), expected, rtol=0, atol=0)
    assert resolve_engine_folder(str(model), {}) == str(convert(model))
    for missing in tensors:
        others = {key: tensor for key, tensor in tensors.items() if key != missing}
        with pytest.raises(ModelError, match="unknown quantization variant"):
            convert(write_files(tmp_path / missing, others, {"load_in_4bit": True}))


def test_partial_blocks_have_their_own_scales_and_other_tensors_keep_their_bytes(
    published: Published, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raylm.models.files.dequantize._NUM_ROWS", 50)  # parts begin within a block
    stored = read_tensors(published("deepseek_v3"))
    folder = convert(published("deepseek_v3"))
    converted = read_tensors(folder)
    assert converted.keys() == {key for key in stored if not key.endswith("_scale_inv")}
    assert stored["model.layers.0.self_attn.kv_a_proj_with_mqa.weight"].shape[0] == 4.5 * FP8_BLOCK
    for key, tensor in converted.items():
        expected = stored[key]
        if f"{key}_scale_inv" in stored:
            values = expected.float().numpy()
            for (row, column), scale in np.ndenumerate(stored[f"{key}_scale_inv"].numpy()):
                values[row * FP8_BLOCK :, column * FP8_BLOCK :][:FP8_BLOCK, :FP8_BLOCK] *= scale
            expected = torch.from_numpy(values).bfloat16()
        assert tensor.dtype == expected.dtype, key
        assert torch.equal(tensor, expected), key
    assert converted["model.layers.3.mlp.gate.e_score_correction_bias"].dtype == torch.float32, "of the MTP layer"
    assert "quantization_config" not in read_json(folder / "config.json")
    assert (folder / "tokenizer.json").is_file()


@pytest.mark.parametrize(
    ("tensors", "expected"),
    [
        pytest.param({"a.weight_scale_inv": SCALES}, SCALED, id="blocks"),
        pytest.param({"a.weight_scale_inv": SCALES.bfloat16()}, SCALED, id="bf16"),
        pytest.param({"a.scale": SCALES.to(torch.float8_e8m0fnu)}, SCALED, id="ue8m0"),
        pytest.param({"a.weight_scale_inv": torch.tensor([[127, 128], [129, 126]]).byte()}, SCALED, id="exponents"),
        pytest.param(
            {"a.weight_scale": torch.tensor(2.0), "a.input_scale": torch.ones(1), "attn.k_scale": torch.ones(1)},
            DOUBLED,
            id="tensor",
        ),
        pytest.param(
            {"a.weight_scale_inv": torch.tensor([2.0]), "a.activation_scale": torch.ones(())}, DOUBLED, id="static"
        ),
    ],
)
def test_each_form_of_scales(tensors: dict[str, Tensor], expected: list[list[float]], tmp_path: Path) -> None:
    others = {"norm.scale": torch.ones(3), "norm.input_scale": torch.ones(()), "count": torch.tensor(7)}
    converted = read_tensors(convert(write_files(tmp_path / "model", {"a.weight": CODES, **tensors, **others})))
    assert converted.keys() == {"a.weight", *others}
    assert converted["a.weight"].tolist() == expected
    assert converted["count"].item() == 7


@pytest.mark.parametrize(
    ("scales", "first"), [(torch.stack([SCALES, torch.full((2, 2), 2.0)]), SCALED), (torch.tensor([1.0, 2.0]), None)]
)
def test_joined_experts_have_their_own_scales(scales: Tensor, first: list[list[float]] | None, tmp_path: Path) -> None:
    tensors = {
        "down_proj": torch.stack([CODES, CODES]),
        "down_proj_scale_inv": scales,
        "down_proj_activation_scale": torch.ones(2),
    }
    converted = read_tensors(convert(write_files(tmp_path / "model", tensors)))
    assert {key: tensor.tolist() for key, tensor in converted.items()} == {
        "down_proj": [first or CODES.tolist(), DOUBLED]
    }


@pytest.mark.parametrize(
    ("tensors", "quantization", "keys", "message"),
    [
        ({"a.weight": CODES}, FP8, {}, "a.weight is torch.float8_e4m3fn"),
        ({"a.weight": CODES, "a.weight_scale_inv": SCALES[:1]}, FP8, {}, "unknown quantization variant"),
        (
            {"a.weight": CODES, "a.weight_scale_inv": SCALES},
            {"quant_method": "fp8"},
            {},
            "unknown quantization variant",
        ),
        ({"a.weight": CODES.view(torch.int8), "a.scale": SCALES}, FP8, {}, "a.weight is torch.int8"),
        ({"a.weight": CODES.bfloat16(), "a.weight_scale_inv": SCALES}, FP8, {}, "a.weight_scale_inv is"),
        ({"a.weight": CODES, "a.scale": SCALES}, FP8, {"expert_dtype": "fp4"}, "4-bit experts"),
        (BLOCKS, {"quant_method": "mxfp4"}, {"model_type": "llama"}, "only for gpt-oss"),
        (BLOCKS | {"a_scales": SCALES}, {"quant_method": "mxfp4"}, {"model_type": "gpt_oss"}, "a_blocks is"),
    ],
)
def test_an_unknown_variant_is_refused_before_anything_is_written(
    tensors: dict[str, Tensor],
    quantization: dict[str, Any],
    keys: dict[str, str],
    message: str,
    tmp_path: Path,
    cache: Path,
) -> None:
    model = write_files(tmp_path / "model", tensors, quantization, **keys)
    with pytest.raises(ModelError, match=message):
        check_conversion(ModelConfig(path=str(model)))
    with pytest.raises(ModelError, match=message):
        convert(model)
    assert list_folders(cache) == []


def test_other_formats_are_not_converted(tmp_path: Path) -> None:
    quantization = {"quant_method": "compressed-tensors", "format": "float-quantized"}
    model = write_files(tmp_path / "model", {"a.weight": CODES, "a.weight_scale": torch.ones(3, 1)}, quantization)
    assert convert(model) == model


def test_a_model_is_converted_again_only_if_its_files_change(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "raylm")
    model = write_files(tmp_path / "model", {"a.weight": CODES, "a.scale": SCALES})
    first = convert(model)
    assert caplog.messages[-1] == f"converting {model}: 100%"
    caplog.clear()
    assert convert(shutil.copytree(model, tmp_path / "moved/model")) == first
    assert not caplog.messages
    write_files(model, {"a.weight": CODES, "a.scale": torch.tensor([[1.0, 2.0], [4.0, 1.0]])})
    second = convert(model)
    assert read_tensors(second)["a.weight"][2, 2] == 9
    (model / "chat_template.jinja").write_text("new")
    assert (convert(model) / "chat_template.jinja").read_text() == "new"


def test_the_free_disk_is_checked_first(tmp_path: Path, cache: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    model = write_files(tmp_path / "model", {"a.weight": CODES, "a.scale": SCALES})
    usage = shutil.disk_usage(tmp_path)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: usage._replace(free=2 * CODES.numel() - 1))
    with pytest.raises(ModelError, match=r"GiB in bf16, but .* HF_HOME"):
        convert(model)
    assert list_folders(cache) == []
    monkeypatch.setattr(shutil, "disk_usage", lambda path: usage._replace(free=2 * CODES.numel()))
    assert convert(model).is_dir()


def test_files_of_a_killed_conversion_of_any_model_are_removed(tmp_path: Path, cache: Path) -> None:
    for name in ("killed-3.5", "running-3.5"):
        (cache / f".{name}.1/new").mkdir(parents=True)
    with lock_file(cache / "locks/running-3.5"):
        folder = convert(write_files(tmp_path / "model", {"a.weight": CODES, "a.scale": SCALES}))
    assert list_folders(cache) == [".running-3.5.1", folder.name]


def test_each_commit_of_a_hub_model_has_its_folder_and_checks_need_no_weights(
    published: Published, tmp_path: Path, cache: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    snapshots = tmp_path / "models--team--oss/snapshots"
    shutil.copytree(published("gpt_oss"), snapshots / ("a" * 40))
    shutil.copytree(published("gpt_oss"), snapshots / ("b" * 40), ignore=shutil.ignore_patterns("*.safetensors"))
    for revision in ("a" * 40, "b" * 40):
        config = ModelConfig(path="team/oss", revision=revision)
        check_conversion(config)
        assert read_stored_dtype(config, download=False) == torch.bfloat16
        assert not hasattr(load_model_config(config), "quantization_config")
    assert list_folders(cache) == []
    config = ModelConfig(path="team/oss", revision="a" * 40)
    model = load_as_stored(config)
    assert (model.name_or_path, model.config.name_or_path, model.dtype) == ("team/oss", "team/oss", torch.bfloat16)
    assert {file.parent for file in find_weight_files(config, download=False)} == {convert(snapshots / ("a" * 40))}
    with pytest.raises(ModelError, match="hf download team/oss --revision bbb"):
        convert("team/oss", "b" * 40)
    for file in (snapshots / ("a" * 40)).glob("*.safetensors"):
        file.unlink()
    assert load_as_stored(config).dtype == torch.bfloat16, "the originals are not needed again"
    assert find_weight_files(config, download=False)


@pytest.mark.parametrize("missing", ["original/config.json", "tokenizer_config.json", "a.scale.safetensors"])
def test_offline_a_snapshot_needs_only_the_files_that_are_read(
    missing: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The cache has the list of all files of the commit."""
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    repository = tmp_path / "models--team--fp8"
    for name in ("snapshots", "refs", "trees"):
        (repository / name).mkdir(parents=True)
    snapshot = write_files(repository / "snapshots" / ("a" * 40), {"a.weight": CODES, "a.scale": SCALES})
    (snapshot / "tokenizer_config.json").write_text("{}")
    (repository / "refs/main").write_text(snapshot.name)
    files = {name: {"size": 1, "blob_id": "0"} for name in (missing, *(file.name for file in snapshot.iterdir()))}
    (repository / f"trees/{snapshot.name}.json").write_text(json.dumps({"format_version": 1, "files": files}))
    (snapshot / missing).unlink(missing_ok=True)
    if missing.startswith("original/"):
        assert resolve_local_model("team/fp8") == str(snapshot)
        assert read_tensors(convert("team/fp8"))["a.weight"].tolist() == SCALED
    else:
        with pytest.raises(ModelError, match="hf download team/fp8"):
            convert("team/fp8")


_PAUSED = """
import logging, signal, sys
from raylm.config.shared import ModelConfig
from raylm.models.files.weight_files import resolve_weights_folder

class Pause(logging.Handler):
    def emit(self, record):
        if record.getMessage().endswith("50%"):
            print("paused", flush=True)
            signal.pause()

logging.getLogger("raylm").addHandler(Pause())
logging.getLogger("raylm").setLevel(logging.INFO)
resolve_weights_folder(ModelConfig(path=sys.argv[1]))
"""


@pytest.mark.slow
def test_a_killed_conversion_leaves_nothing_complete_and_the_next_one_finishes(
    published: Published, cache: Path
) -> None:
    model = published("qwen3_moe_fp8")
    with subprocess.Popen([sys.executable, "-c", _PAUSED, model], stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline() == "paused\n"
        finally:
            process.send_signal(signal.SIGKILL)
    assert [name[0] for name in list_folders(cache)] == ["."]
    assert list(cache.glob(".*/new/*.safetensors"))
    folder = convert(model)
    assert list_folders(cache) == [folder.name]
    assert read_tensors(folder).keys() == {key for key in read_tensors(model) if not key.endswith("_scale_inv")}
