import json
import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors import safe_open
from safetensors.torch import save_file

from raylm.config.shared import ModelConfig
from raylm.config.trainer import LoraConfig
from raylm.errors import ModelError
from raylm.exporting.save import export_adapter, export_model
from raylm.models.files.folder import list_model_files
from raylm.models.files.writing import write_model_folder
from raylm.models.load import check_max_seq_len, load_model, load_model_config
from raylm.models.lora.apply import add_lora
from raylm.models.tokenizer import load_tokenizer
from tests.support.tiny_model import build_tiny_model, merge

CPU = torch.device("cpu")
IDS = torch.tensor([[5, 9, 200, 31, 7]])


def _load(path: Path) -> Any:
    return load_model(ModelConfig(path=str(path)), CPU)


@torch.no_grad()
def _logits(model: Any) -> torch.Tensor:
    return model.eval()(input_ids=IDS, use_cache=False).logits.float()


def _reload(path: Path) -> Any:
    from transformers import AutoModelForCausalLM

    return AutoModelForCausalLM.from_pretrained(path)


@pytest.mark.parametrize("tied", [True, False])
def test_a_reloaded_export_equals_the_live_model(tmp_path: Path, tied: bool) -> None:
    source = build_tiny_model(tmp_path / "source", tie_word_embeddings=tied)
    model = _load(source)
    with torch.no_grad():
        for parameter in model.parameters():
            parameter += 0.01
    export_model(model, load_tokenizer(str(source)), tmp_path / "out", dtype=torch.float32, end_tokens=["<|im_end|>"])
    again = _reload(tmp_path / "out")
    torch.testing.assert_close(_logits(again), _logits(model), rtol=0, atol=0)
    with safe_open(tmp_path / "out" / "model.safetensors", "pt") as file:
        names = set(file.keys())
        assert {file.get_tensor(name).dtype for name in names} == {torch.float32}
    assert ("lm_head.weight" in names) is not tied
    assert (again.lm_head.weight.data_ptr() == again.model.embed_tokens.weight.data_ptr()) is tied


@pytest.mark.integration
def test_saving_does_not_import_deepspeed(tiny_model_dir: Path, tmp_path: Path) -> None:
    code = f"""
import sys
from pathlib import Path
from tests.exporting.test_save import _load, load_tokenizer, export_model, torch
model, tokenizer = _load(Path({str(tiny_model_dir)!r})), load_tokenizer({str(tiny_model_dir)!r})
export_model(model, tokenizer, Path({str(tmp_path / "out")!r}), dtype=torch.float32, end_tokens=["<|im_end|>"])
print("deepspeed" in sys.modules)
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=120, check=True)
    assert done.stdout.splitlines() == ["False"]


def test_exporting_again_replaces_the_model_and_keeps_the_files_of_the_user(
    tiny_model_dir: Path, tmp_path: Path
) -> None:
    model = _load(tiny_model_dir)
    tokenizer = load_tokenizer(str(tiny_model_dir))
    (tmp_path / "out").mkdir()
    (tmp_path / "out" / "README.md").write_text("by hand")
    (tmp_path / "out" / "model-00002-of-00002.safetensors").write_text("of a larger model")
    export_model(model, tokenizer, tmp_path / "out", dtype=torch.float32, end_tokens=())
    assert (tmp_path / "out" / "README.md").read_text() == "by hand"
    assert [file.name for file in (tmp_path / "out").glob("*.safetensors")] == ["model.safetensors"]
    assert {file.name for file in (tmp_path / "out").iterdir()} - {
        file.name for file in list_model_files(tmp_path / "out")
    } == {"README.md"}


def test_the_end_token_is_among_those_that_stop_generation(tiny_model_dir: Path, tmp_path: Path) -> None:
    tokenizer = load_tokenizer(str(tiny_model_dir))
    export_model(_load(tiny_model_dir), tokenizer, tmp_path / "out", dtype=torch.bfloat16, end_tokens=["<|im_end|>"])
    generation = json.loads((tmp_path / "out" / "generation_config.json").read_text())
    ends = [tokenizer.convert_tokens_to_ids(token) for token in ("<|im_end|>", "<|endoftext|>")]
    assert generation["eos_token_id"] == ends
    config = json.loads((tmp_path / "out" / "config.json").read_text())
    assert config["dtype"] == "bfloat16"
    assert config.get("use_cache", True) is True
    assert load_tokenizer(str(tmp_path / "out")).chat_template == tokenizer.chat_template


def test_a_cast_that_overflows_is_refused_and_leaves_no_folder(tiny_model_dir: Path, tmp_path: Path) -> None:
    model = _load(tiny_model_dir)
    with torch.no_grad():
        model.model.norm.weight[0] = 1e6
    with pytest.raises(ModelError, match=r"norm\.weight: has values that are too large for torch\.float16"):
        export_model(model, load_tokenizer(str(tiny_model_dir)), tmp_path / "out", dtype=torch.float16, end_tokens=[])
    assert list(tmp_path.iterdir()) == []


def test_lora_merged_equals_the_adapter_on_its_base(tiny_model_dir: Path, tmp_path: Path) -> None:
    from peft import PeftModel

    peft_model = add_lora(_load(tiny_model_dir), LoraConfig(rank=4), seed=0)
    trainable = [name for name, p in peft_model.named_parameters() if p.requires_grad]
    assert len(trainable) == 2 * 7 * 2
    assert not any("lm_head" in name or "embed" in name for name in trainable)
    with torch.no_grad():
        for name, parameter in peft_model.named_parameters():
            if "lora_B" in name:
                parameter.normal_(std=0.1)
    live = _logits(peft_model)
    export_adapter(peft_model, load_tokenizer(str(tiny_model_dir)), tmp_path / "adapter")
    torch.testing.assert_close(_logits(merge(peft_model)), live, rtol=1e-4, atol=1e-4)
    torch.testing.assert_close(_logits(peft_model), live, rtol=0, atol=0)  # merging worked on a copy
    again = PeftModel.from_pretrained(_reload(tiny_model_dir), tmp_path / "adapter")
    torch.testing.assert_close(_logits(again), live, rtol=1e-5, atol=1e-5)


def test_lora_targets_that_match_nothing_are_named(tiny_model_dir: Path) -> None:
    with pytest.raises(ModelError, match="W_pack match no linear module of the model"):
        add_lora(_load(tiny_model_dir), LoraConfig(target_modules=("q_proj", "W_pack")), seed=0)
    with pytest.raises(ModelError, match="modules_to_save"):  # it would stay untrained without a word
        add_lora(_load(tiny_model_dir), LoraConfig(target_modules=("q_proj", "lm_head")), seed=0)


def test_rows_longer_than_the_model_are_refused(tiny_model_dir: Path) -> None:
    section = ModelConfig(path=str(tiny_model_dir))
    config = load_model_config(section)
    check_max_seq_len(section, config, 256)
    with pytest.raises(ModelError, match="257 exceeds the maximum context"):
        check_max_seq_len(section, config, 257)


def test_a_model_without_all_its_files_is_not_exported(tmp_path: Path) -> None:
    def write_half() -> None:
        with write_model_folder(tmp_path / "out") as scratch:
            scratch.mkdir()
            (scratch / "model-1.safetensors").touch()
            names = {"a": "model-1.safetensors", "b": "model-2.safetensors"}
            (scratch / "model.safetensors.index.json").write_text(json.dumps({"weight_map": names}))

    with pytest.raises(ModelError, match=r"has no model-2\.safetensors"):
        write_half()
    assert not (tmp_path / "out").exists()


def test_other_users_may_read_an_export(tmp_path: Path) -> None:
    with write_model_folder(tmp_path / "out") as scratch:
        scratch.mkdir()
        (scratch / "config.json").write_text("{}")
        save_file({"a": torch.zeros(1)}, scratch / "model.safetensors")
    modes = {path.stat().st_mode for path in (tmp_path / "out").iterdir()}
    assert len(modes) == 1, "safetensors writes files for their owner only"


@pytest.mark.parametrize(
    ("rope", "keys"),
    [
        ({"rope_type": "default", "rope_theta": 1e5}, {"rope_theta": 1e5}),
        (
            {"rope_type": "linear", "factor": 4.0, "rope_theta": 1e6},
            {"rope_theta": 1e6, "rope_scaling": {"rope_type": "linear", "factor": 4.0}},
        ),
    ],
)
def test_transformers_4_reads_the_rotary_positions_and_the_tokenizer(
    tmp_path: Path, rope: dict[str, Any], keys: dict[str, Any]
) -> None:
    source = build_tiny_model(tmp_path / "source", rope_parameters=rope)
    tokenizer = load_tokenizer(str(source))
    tokenizer.add_special_tokens({"additional_special_tokens": ["<|im_start|>"]})
    export_model(_load(source), tokenizer, tmp_path / "out", dtype=torch.float32, end_tokens=())
    config = json.loads((tmp_path / "out" / "config.json").read_text())
    assert {key: value for key, value in config.items() if key in ("rope_theta", "rope_scaling")} == keys
    assert _reload(tmp_path / "out").config.rope_parameters == rope
    saved = json.loads((tmp_path / "out" / "tokenizer_config.json").read_text())
    assert saved["tokenizer_class"] == "PreTrainedTokenizerFast"
    assert saved["additional_special_tokens"] == ["<|im_start|>"]
    assert not saved.keys() & {"backend", "extra_special_tokens", "is_local", "local_files_only"}
    assert load_tokenizer(str(tmp_path / "out")).extra_special_tokens == ["<|im_start|>"]


def test_transformers_4_reads_the_positions_of_each_kind_of_layer(tmp_path: Path) -> None:
    """Gemma 3."""
    from transformers import Gemma3TextConfig

    rope = {
        "full_attention": {"rope_type": "linear", "factor": 8.0, "rope_theta": 1e6},
        "sliding_attention": {"rope_type": "default", "rope_theta": 2e4},
    }
    with write_model_folder(tmp_path / "out") as scratch:
        Gemma3TextConfig(rope_parameters=rope).save_pretrained(scratch)
    config = json.loads((tmp_path / "out" / "config.json").read_text())
    assert (config["rope_theta"], config["rope_local_base_freq"]) == (1e6, 2e4)
    assert config["rope_scaling"] == {"rope_type": "linear", "factor": 8.0}
    assert Gemma3TextConfig.from_pretrained(tmp_path / "out").rope_parameters == rope


def _killed(out: Path, *, at_the_end: bool) -> None:
    """Writes an export in a new process, which is killed before it has finished: while it writes the files, or when it
    moves them to their place."""
    if child := os.fork():
        assert os.waitpid(child, 0)[1] == signal.SIGKILL
        return
    rename = Path.rename

    def kill(path: Path, target: Path) -> Path:
        return os.kill(os.getpid(), signal.SIGKILL) if target == out else rename(path, target)  # type: ignore[return-value]

    Path.rename = kill  # type: ignore[method-assign, assignment]
    with write_model_folder(out) as scratch:
        scratch.mkdir()
        (scratch / "merges.txt").write_text("killed")
        if not at_the_end:
            os.kill(os.getpid(), signal.SIGKILL)


def test_an_export_removes_the_files_of_killed_ones(tmp_path: Path) -> None:
    _killed(tmp_path / "out", at_the_end=False)
    with write_model_folder(tmp_path / "out") as scratch:
        scratch.mkdir()
        _killed(tmp_path / "out", at_the_end=False)
        assert scratch.is_dir(), "a process removes only files of dead processes"
    with write_model_folder(tmp_path / "out") as scratch:
        scratch.mkdir()
    assert [path.name for path in tmp_path.iterdir()] == ["out"]


def test_the_former_export_is_restored_if_a_process_was_killed_while_it_replaced_it(tmp_path: Path) -> None:
    out = tmp_path / "out"
    out.mkdir()
    (out / "merges.txt").write_text("former")
    _killed(out, at_the_end=True)
    assert not out.exists()
    with suppress(RuntimeError), write_model_folder(out):
        raise RuntimeError
    assert (out / "merges.txt").read_text() == "former"
    assert [path.name for path in tmp_path.iterdir()] == ["out"]
