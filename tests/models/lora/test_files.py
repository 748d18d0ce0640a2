"""Which adapters vLLM can serve, and the errors for others."""

import json
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import AutoConfig, AutoModelForCausalLM

import raylm
from raylm.config.generate import GenerateConfig
from raylm.config.serving import ServeArgs
from raylm.errors import ModelError
from raylm.inference.generate import run_generation
from raylm.models.lora.files import check_adapter_folder
from raylm.serving.lora.checks import resolve_adapters
from tests.serving.lora.support import build_adapter, edit_config, only_pickle
from tests.support.families import SMALL
from tests.support.tiny_model import build_tiny_model


def edit_tensors(edit: Callable[[dict[str, Any]], None]) -> Callable[[Path], None]:
    def run(folder: Path) -> None:
        from safetensors.torch import load_file, save_file

        tensors = load_file(folder / "adapter_model.safetensors")
        edit(tensors)
        save_file({name: tensor.contiguous() for name, tensor in tensors.items()}, folder / "adapter_model.safetensors")

    return run


FIRST = "base_model.model.model.layers.0.self_attn.q_proj.lora_A.weight"
FIRST_B = FIRST.replace("lora_A", "lora_B")


def add(name: str, *shape: int) -> Callable[[Path], None]:
    import torch

    return edit_tensors(lambda tensors: tensors.update({name: torch.zeros(shape)}))


def narrow(tensors: dict[str, Any]) -> None:
    """Makes a matrix smaller than that of the base. vLLM would copy it into a part of its buffer."""
    tensors[FIRST] = tensors[FIRST][:, :64]


def truncate(folder: Path) -> None:
    file = folder / "adapter_model.safetensors"
    file.write_bytes(file.read_bytes()[:-100])


REFUSED = [
    ("dora", edit_config(use_dora=True), "uses DoRA.*raylm adapter merge"),
    ("saved", edit_config(modules_to_save=["lm_head"]), "contains full modules.*raylm adapter merge"),
    ("rows", edit_config(trainable_token_indices=[320, 321]), "contains embeddings of new tokens.*raylm adapter merge"),
    ("bias", edit_config(bias="lora_only"), r"has biases \(bias=lora_only\).*raylm adapter merge"),
    ("lora-bias", edit_config(lora_bias=True), r"has biases \(lora_bias\)"),
    (
        "pissa",
        edit_config(init_lora_weights="pissa"),
        r"changed the base's weights as well \(init_lora_weights=pissa\).*raylm adapter merge",
    ),
    ("kind", edit_config(peft_type="LOHA"), "is of PEFT type LOHA"),
    ("embedding", add("base_model.model.model.embed_tokens.weight", 320, 128), "contains .*embed_tokens.weight, which"),
    ("head", add("base_model.model.lm_head.lora_A.weight", 4, 128), "one of the two matrices of lm_head"),
    ("deeper", add(FIRST.replace("layers.0", "layers.7"), 4, 128), "one of the two matrices of model.layers.7"),
    (
        "narrow",
        edit_tensors(narrow),
        "is for a model.layers.0.self_attn.q_proj of 128 x 64, but the base has 128 x",
    ),
    ("empty", add(FIRST, 0), r"shapes \(0,\) and"),
    ("half", edit_tensors(lambda tensors: tensors.pop(FIRST_B)), "has only one of the two matrices of model.layers.0"),
    ("rank", edit_config(r=8), "have ranks 4 and 4, but adapter_config.json says 8"),
    ("huge", edit_config(r=1024, rank_pattern={".*": 4}), None),  # the pattern holds for all modules
    ("pickle", only_pickle, "pickle format only"),
    ("torn", truncate, "is not a complete safetensors file"),
    ("config", lambda folder: (folder / "adapter_config.json").write_text("[]"), "is not a JSON object"),
]


@pytest.mark.parametrize(("edit", "message"), [row[1:] for row in REFUSED], ids=[row[0] for row in REFUSED])
def test_what_vllm_cannot_serve_is_refused_with_the_remedy(
    two_versions: Path, served_model_dir: Path, tmp_path: Path, edit: Callable[[Path], None], message: str | None
) -> None:
    folder = shutil.copytree(two_versions / "v1", tmp_path / "a")
    assert check_adapter_folder(str(folder), str(served_model_dir)) == 4
    edit(folder)
    if message is None:
        assert check_adapter_folder(str(folder), str(served_model_dir)) == 4
        return
    with pytest.raises(ModelError, match=message):
        check_adapter_folder(str(folder), str(served_model_dir))
    with pytest.raises(ModelError, match=message):  # the whole server, before anything starts
        resolve_adapters(ServeArgs(model=str(served_model_dir), adapter=str(folder)))
    with pytest.raises(ModelError, match=message):
        run_generation(
            GenerateConfig(
                backend="vllm",
                model=str(served_model_dir),
                adapter=str(folder),
                prompts=("x",),
                output=str(tmp_path / "out.jsonl"),
            )
        )


@pytest.mark.parametrize("key", ["use_dora", "lora_bias", "use_qalora", "alora_invocation_tokens", "layer_replication"])
def test_vllm_refuses_the_same_features_but_when_it_loads(two_versions: Path, key: str) -> None:
    """raylm checks the features of an adapter before an engine starts. If this test fails, vLLM supports one of them
    now."""
    from vllm.config.lora import LoRAConfig
    from vllm.lora.peft_helper import PEFTHelper

    config = json.loads((two_versions / "v1" / "adapter_config.json").read_text())
    PEFTHelper.from_dict(config).validate_legal(LoRAConfig(max_lora_rank=16))
    with pytest.raises(ValueError, match="support"):
        PEFTHelper.from_dict({**config, key: [1]}).validate_legal(LoRAConfig(max_lora_rank=16))


def test_an_adapter_of_another_base_is_refused(served_model_dir: Path, tiny_model_dir: Path, tmp_path: Path) -> None:
    folder = build_adapter(tmp_path / "small", tiny_model_dir, seed=1)
    with pytest.raises(ModelError, match=f"of 32 x 64, but the base has 128 x 64. .*{tiny_model_dir}"):
        check_adapter_folder(str(folder), str(served_model_dir))


def test_an_adapter_of_the_output_layer_is_refused(two_versions: Path, served_model_dir: Path, tmp_path: Path) -> None:
    folder = shutil.copytree(two_versions / "v1", tmp_path / "head")
    add("base_model.model.lm_head.lora_A.weight", 4, 128)(folder)
    add("base_model.model.lm_head.lora_B.weight", 320, 4)(folder)
    with pytest.raises(ModelError, match=r"adapts the output layer \(lm_head\).* Merge it"):
        check_adapter_folder(str(folder), str(served_model_dir))


def test_ranks_and_patterns_of_peft_are_understood(served_model_dir: Path, tmp_path: Path) -> None:
    options: dict[str, Any] = {"rank_pattern": {"q_proj": 9}, "alpha_pattern": {"layers.0.mlp.up_proj": 3}}
    folder = build_adapter(tmp_path / "p", served_model_dir, seed=1, use_rslora=True, **options)
    assert check_adapter_folder(str(folder), str(served_model_dir)) == 9


def test_an_adapter_of_a_smaller_model_is_a_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """Its modules all exist in the larger one, whose other layers stay as they are."""
    small, large = (build_tiny_model(tmp_path / str(size), num_hidden_layers=size) for size in (1, 2))
    names = [f"model.layers.0.self_attn.{name}" for name in ("q_proj", "v_proj")]
    adapter = build_adapter(tmp_path / "adapter", small, seed=1, target_modules=names)
    check_adapter_folder(str(adapter), str(small))
    raylm.merge_adapter(adapter, tmp_path / "small", base=small)
    assert "smaller model" not in caplog.text
    check_adapter_folder(str(adapter), str(large))
    raylm.merge_adapter(adapter, tmp_path / "large", base=large)
    assert caplog.text.count("Was it trained on a smaller model?") == 2


def _adapter_of(folder: Path, module: str, rows: int, columns: int) -> str:
    """Writes an adapter of rank 1 for one module."""
    folder.mkdir(exist_ok=True)
    (folder / "adapter_config.json").write_text(json.dumps({"peft_type": "LORA", "r": 1}))
    tensors = {f"{module}.lora_A.weight": torch.ones(1, columns), f"{module}.lora_B.weight": torch.ones(rows, 1)}
    save_file(tensors, folder / "adapter_model.safetensors")
    return str(folder)


@pytest.mark.parametrize(
    ("family", "name"), [("qwen3_moe", "mlp.experts.{}.up_proj"), ("mixtral", "block_sparse_moe.experts.{}.w1")]
)
def test_the_names_and_shapes_of_experts_are_checked(
    tiny_model_dir: Path, tmp_path: Path, family: str, name: str
) -> None:
    config = AutoConfig.for_model(family, **SMALL, num_experts=2, num_experts_per_tok=1, moe_intermediate_size=48)
    AutoModelForCausalLM.from_config(config).save_pretrained(tmp_path / "base")
    base = str(tmp_path / "base")
    adapter = tmp_path / "adapter"
    module = f"model.layers.0.{name}"
    assert check_adapter_folder(_adapter_of(adapter, module.format(1), 48, 32), base) == 1
    with pytest.raises(ModelError, match="is not a linear module of the base"):
        check_adapter_folder(str(adapter), str(tiny_model_dir))
    with pytest.raises(ModelError, match="is not a linear module of the base"):
        check_adapter_folder(_adapter_of(adapter, module.format(2), 48, 32), base)
    with pytest.raises(ModelError, match="but the base has 48 x 32"):
        check_adapter_folder(_adapter_of(adapter, module.format(1), 40, 32), base)


def test_an_adapter_that_cannot_be_checked_is_a_warning(
    tiny_model_dir: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    base = shutil.copytree(tiny_model_dir, tmp_path / "base")
    (base / "config.json").write_text(json.dumps({"model_type": "mine", "auto_map": {"AutoConfig": "mine.Config"}}))
    check_adapter_folder(_adapter_of(tmp_path / "adapter", "invented", 8, 8), str(base))
    assert "its names and shapes are not checked" in caplog.text


def test_the_advised_command_converts_a_pickled_adapter(
    two_versions: Path, served_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = shutil.copytree(two_versions / "v1", tmp_path / "a")
    monkeypatch.chdir(folder)
    torch.save(load_file("adapter_model.safetensors"), "adapter_model.bin")
    Path("adapter_model.safetensors").unlink()
    with pytest.raises(ModelError) as error:
        check_adapter_folder(str(folder), str(served_model_dir))
    exec(str(error.value).split('"')[1])
    assert check_adapter_folder(str(folder), str(served_model_dir)) == 4


def test_an_adapter_from_another_machine_asks_for_its_base(
    two_versions: Path, served_model_dir: Path, tmp_path: Path
) -> None:
    adapter = shutil.copytree(two_versions / "v1", tmp_path / "a")
    edit_config(base_model_name_or_path="/elsewhere/base")(adapter)
    with pytest.raises(ModelError, match=r"/elsewhere/base.*--base") as merging:
        raylm.merge_adapter(adapter, tmp_path / "merged")
    with pytest.raises(ModelError, match=r"/elsewhere/base.*adapter=") as chatting:
        raylm.chat(adapter, "Hi")
    assert merging.value.where == chatting.value.where == str(adapter)
    with pytest.raises(ModelError) as mistyped:
        raylm.chat("/mistyped", "Hi", adapter=adapter)
    assert mistyped.value.where == "/mistyped"
    assert raylm.merge_adapter(adapter, tmp_path / "merged", base=served_model_dir).base == str(served_model_dir)
