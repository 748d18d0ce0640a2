"""Invalid generation settings of a base model do not prevent the export of a finished run."""

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import AutoModelForCausalLM

import raylm
from raylm.config.shared import ModelConfig
from raylm.config.train import TrainConfig
from raylm.errors import ModelError
from raylm.exporting.save import export_model
from raylm.models.load import load_model
from raylm.models.tokenizer import load_tokenizer
from raylm.training.resolve import resolve, resolve_with_tokenizer
from tests.support.tiny_model import build_tiny_model

DEFAULT = {"do_sample": True, "temperature": 0.3, "top_p": 0.9}


def _write(folder: Path, name: str, content: dict[str, Any]) -> None:
    file = folder / name
    file.write_text(json.dumps({**(json.loads(file.read_text()) if file.exists() else {}), **content}))


def _export(folder: Path, target: Path) -> dict[str, Any]:
    model = load_model(ModelConfig(path=str(folder)), torch.device("cpu"))
    export_model(model, load_tokenizer(str(folder)), target, dtype=torch.float32, end_tokens=["<|im_end|>"])
    written = json.loads((target / "generation_config.json").read_text())
    assert written.pop("eos_token_id")[0] == load_tokenizer(str(folder)).convert_tokens_to_ids("<|im_end|>")
    return {key: value for key, value in written.items() if key not in ("transformers_version", "use_cache")}


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"do_sample": False, "temperature": 0.9}, {"do_sample": True, "temperature": 0.9}),
        ({"top_p": 0.6}, {"do_sample": True, "top_p": 0.6}),
        ({"do_sample": True, "top_k": 64}, {"do_sample": True, "top_k": 64}),
        ({"do_sample": True, "temperature": 0.0}, DEFAULT),
        ({"do_sample": False, "top_k": 0, "temperature": 1.0}, DEFAULT),
        ({"pad_token_id": -1, "bos_token_id": 1}, {**DEFAULT, "bos_token_id": 1}),
        ({"output_scores": True, "repetition_penalty": 1.1}, {**DEFAULT, "repetition_penalty": 1.1}),
        ({"num_beams": 2, "length_penalty": 0.5}, {**DEFAULT, "num_beams": 2, "length_penalty": 0.5}),
        ({}, DEFAULT),
    ],
)
def test_the_export_has_the_bases_sampling_settings_or_defaults(
    tmp_path: Path, settings: dict[str, Any], expected: dict[str, Any]
) -> None:
    base = build_tiny_model(tmp_path / "base")
    (base / "generation_config.json").write_text(json.dumps(settings))
    assert _export(base, tmp_path / "out") == expected
    AutoModelForCausalLM.from_pretrained(tmp_path / "out").save_pretrained(tmp_path / "again")


def test_settings_in_config_json_are_repaired_too(tmp_path: Path) -> None:
    base = build_tiny_model(tmp_path / "base")
    (base / "generation_config.json").unlink()
    _write(base, "config.json", {"temperature": 0.6, "pad_token_id": -1})
    written = _export(base, tmp_path / "out")
    assert (written["do_sample"], written["temperature"]) == (True, 0.6)


def test_vocabulary_extension_saves_a_model_with_such_settings(tmp_path: Path) -> None:
    base = build_tiny_model(tmp_path / "base")
    _write(base, "generation_config.json", {"do_sample": False, "temperature": 0.9})
    (base / "LICENSES").mkdir()
    (base / "LICENSE").symlink_to("nowhere")
    (base / "NOTICE").write_text("as is")
    raylm.extend_vocabulary({"model": str(base), "output": str(tmp_path / "out"), "special": ["<|act|>"]})
    assert (tmp_path / "out" / "model.safetensors").is_file()
    assert (tmp_path / "out" / "NOTICE").read_text() == "as is"


@pytest.mark.parametrize(
    ("file", "content", "message"),
    [
        ("generation_config.json", '{"max_new_tokens": 0}', r"generation_config\.json is not valid: `max_new_tokens`"),
        ("generation_config.json", "[1]", r"generation_config\.json is not valid: 'list' object"),
        ("generation_config.json", '{"do_sa', r"generation_config\.json is not valid: It looks like"),
        ("chat_template.jinja", "{% if %}", "the chat template of .* is not valid Jinja"),
        ("tokenizer_config.json", None, "can be loaded but not saved: Invalid chat template name"),
    ],
)
def test_files_that_would_stop_the_export_are_refused_before_the_start(
    tmp_path: Path, file: str, content: str | None, message: str
) -> None:
    base = build_tiny_model(tmp_path / "base")
    (tmp_path / "rows.jsonl").write_text('{"text": "hello world"}\n')
    config = TrainConfig.model_validate(
        {"model": {"path": str(base)}, "data": {"train": [{"path": str(tmp_path / "rows.jsonl")}], "max_seq_len": 64}}
    )
    resolve_with_tokenizer(resolve(config))
    if content is None:
        template = (base / "chat_template.jinja").read_text()
        (base / "chat_template.jinja").unlink()
        named = [{"name": "default", "template": template}, {"name": "../tools", "template": template}]
        _write(base, file, {"chat_template": named})
    else:
        (base / file).write_text(content)
    with pytest.raises(ModelError, match=message):
        resolve_with_tokenizer(resolve(config))
