"""Models whose published weights have a vision tower, trained on text: other programs find the modules of an adapter.

The classes of vLLM get tiny configurations and no weights. Their modules and their function that maps the names of
adapters are vLLM's own.
"""

import copy
import json
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import AutoConfig, AutoModelForImageTextToText

from raylm.config.shared import ModelConfig
from raylm.config.trainer import LoraConfig
from raylm.errors import ModelError
from raylm.models.load import load_model
from raylm.models.lora.apply import add_lora
from raylm.models.lora.files import check_adapter_folder, read_linear_shapes
from raylm.models.lora.load import load_peft_adapter, read_peft_config
from raylm.objectives.module import LossModule
from tests.support.families import CPU, FAMILIES, SMALL
from tests.support.probe import start_probe
from tests.support.published_models import build_published
from tests.support.vision_models import TOWER
from tests.support.vllm_programs import VllmPrograms

pytestmark = pytest.mark.integration

COMPOSED: dict[str, tuple[str, dict[str, Any]]] = {
    "llama4": ("llama4_text", {**TOWER, "intermediate_size": 128, "projector_output_dim": 32, "vision_output_dim": 32}),
    "gemma3": ("gemma3_text", TOWER),
    "mistral3": ("ministral3", {**TOWER, "model_type": "pixtral", "head_dim": 16}),
}
"""Models that published_models.py lacks: `model_type` -> the text decoder's type, and the tower's settings."""
NAMES = (*COMPOSED, "qwen3_5", "qwen3_5_moe", "gemma4_e")

PROGRAM = '''
"""Prints the names of each model that match no module of vLLM's model. Argument: a JSON file, model folder -> names."""
import json, sys
from unittest.mock import MagicMock

for name in ("", ".io", ".transforms", ".transforms.functional", ".transforms.v2", ".transforms.v2.functional"):
    sys.modules.setdefault(f"torchvision{name}", MagicMock(__spec__=None))  # vLLM's module with Qwen 3.5 imports it

from vllm.config import set_current_vllm_config
from vllm.distributed import init_distributed_environment, initialize_model_parallel
from vllm.engine.arg_utils import EngineArgs
from vllm.lora.utils import parse_fine_tuned_lora_name, process_packed_modules_mapping
from vllm.model_executor.layers.linear import LinearBase
from vllm.model_executor.model_loader.utils import initialize_model
from vllm.model_executor.models import registry

registry._run_in_subprocess = lambda function: function()
unknown = {}
for folder, names in json.load(open(sys.argv[1])).items():
    options = {"skip_tokenizer_init": True, "enforce_eager": True, "dtype": "float32", "enable_lora": True}
    config = EngineArgs(model=folder, **options).create_engine_config()
    if not unknown:  # the first model has experts, so vLLM creates their group of processes too
        with set_current_vllm_config(config):
            init_distributed_environment(1, 0, f"file://{sys.argv[1]}.group", 0, backend="gloo")
            initialize_model_parallel()
    model = initialize_model(config)
    packed, modules = process_packed_modules_mapping(model), set()
    for name, module in model.named_modules():
        if isinstance(module, LinearBase):
            parent, _, last = name.rpartition(".")
            modules |= {f"{parent}.{part}" for part in packed.get(last, [last])}
    mapper = hasattr(model, "hf_to_vllm_mapper") and model.hf_to_vllm_mapper.get_rename_mapper()
    mapped = {name: parse_fine_tuned_lora_name(f"{name}.lora_A.weight", mapper)[0] for name in names}
    unknown[folder] = [name for name in names if mapped[name] not in modules]
print("RESULT", json.dumps(unknown))
'''


@pytest.fixture(scope="module")
def models(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    """Tiny models with random weights. Each has a folder `adapter` with a new adapter."""
    folders = {name: tmp_path_factory.mktemp("published") / name for name in NAMES}
    for name, folder in folders.items():
        if name in COMPOSED:
            _compose(name, folder)
        else:
            build_published(name, folder)
        model = load_model(ModelConfig(path=str(folder)), CPU)
        add_lora(model, LoraConfig(rank=2), seed=0).save_pretrained(folder / "adapter")
    return folders


def _compose(name: str, folder: Path) -> None:
    text, tower = COMPOSED[name]
    settings = copy.deepcopy({**SMALL, **FAMILIES[text].settings})
    config = AutoConfig.for_model(name, text_config={"model_type": text, **settings}, vision_config=tower)
    torch.manual_seed(0)
    AutoModelForImageTextToText.from_config(config).save_pretrained(folder)


def _names(adapter: Path) -> list[str]:
    tensors = load_file(adapter / "adapter_model.safetensors")
    return sorted({name.removeprefix("base_model.model.").partition(".lora_")[0] for name in tensors})


def test_vllm_has_a_module_for_each_name(models: dict[str, Path], vllm: VllmPrograms, tmp_path: Path) -> None:
    """Names in new adapters, and all names that `raylm serve` accepts. vLLM ignores others without a warning."""
    names = {}
    for folder in models.values():  # vLLM has one module for all experts
        linear = [name for name in read_linear_shapes(str(folder)) or () if ".experts." not in name]
        names[str(folder)] = [*_names(folder / "adapter"), *linear]
    (tmp_path / "names.json").write_text(json.dumps(names))
    log = vllm.run(PROGRAM, tmp_path, str(tmp_path / "names.json"))
    [line] = [line for line in log.splitlines() if line.startswith("RESULT")]
    assert json.loads(line.removeprefix("RESULT")) == {folder: [] for folder in names}


@pytest.mark.parametrize("name", NAMES)
def test_peft_loads_the_adapter_into_the_published_model(models: dict[str, Path], name: str) -> None:
    model = AutoModelForImageTextToText.from_pretrained(models[name])
    load_peft_adapter(model, models[name] / "adapter", read_peft_config(models[name] / "adapter", model))


@pytest.mark.parametrize("name", NAMES)
def test_packed_rows_of_text_are_correct(models: dict[str, Path], name: str) -> None:
    start_probe(LossModule(load_model(ModelConfig(path=str(models[name])), CPU))).check_attention(packing=True)


def test_an_adapter_with_a_part_for_the_vision_tower_is_served_with_a_warning(
    models: dict[str, Path], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Plain PEFT adapts `q_proj` everywhere. vLLM ignores the matrices of the vision tower."""
    model = load_model(ModelConfig(path=str(models["gemma3"])), CPU)
    add_lora(model, LoraConfig(rank=2), seed=0, vision_tower=True).save_pretrained(tmp_path)
    assert any("vision_tower" in name for name in _names(tmp_path))
    assert check_adapter_folder(str(tmp_path), str(models["gemma3"])) == 2
    assert "vLLM ignores its vision tower weights" in caplog.text


@pytest.mark.parametrize("name", NAMES)
def test_an_adapter_with_other_names_is_refused(models: dict[str, Path], name: str, tmp_path: Path) -> None:
    adapter = models[name] / "adapter"
    assert check_adapter_folder(str(adapter), str(models[name])) == 2
    (tmp_path / "adapter_config.json").write_text((adapter / "adapter_config.json").read_text())
    tensors = load_file(adapter / "adapter_model.safetensors")
    renamed = {
        key.replace("language_model.", "").replace("model.layers", "decoder.layers"): tensors[key] for key in tensors
    }
    save_file(renamed, tmp_path / "adapter_model.safetensors")
    with pytest.raises(ModelError, match=r"adapts .*decoder\.layers.* which is not a linear module of the base"):
        check_adapter_folder(str(tmp_path), str(models[name]))
