"""An adapter has its export's generation settings. test_server.py checks them on an engine."""

import json
import shutil
from pathlib import Path
from typing import Any

import pytest
import torch

from raylm.config.inference import ChatConfig
from raylm.config.serving import ModelArgs
from raylm.config.shared import ModelConfig
from raylm.config.trainer import LoraConfig
from raylm.exporting.save import export_adapter, export_model
from raylm.inference.backends.codec import TextCodec, read_generation_defaults
from raylm.models.load import load_model
from raylm.models.lora.apply import add_lora
from raylm.models.tokenizer import load_tokenizer
from raylm.serving.lora.generation import AdapterSampling
from tests.support.tiny_model import merge

FILE = "generation_config.json"
Settings = dict[str, Any]


def test_an_adapter_is_saved_and_chats_with_its_exports_settings(tiny_model_dir: Path, tmp_path: Path) -> None:
    source = ModelConfig(path=str(tiny_model_dir))
    model = add_lora(load_model(source, torch.device("cpu")), LoraConfig(rank=4), seed=0)
    tokenizer = load_tokenizer(source.path)
    ends = tokenizer.convert_ids_to_tokens([77])
    export_adapter(model, tokenizer, tmp_path / "adapter", ends)
    export_model(merge(model), tokenizer, tmp_path / "export", dtype=torch.float32, end_tokens=ends)
    config = ChatConfig(model=source.path, adapter=str(tmp_path / "adapter"))
    assert read_generation_defaults(config) == json.loads((tmp_path / "export" / FILE).read_text())
    assert 77 in TextCodec(config).end_token_ids
    (tmp_path / "adapter" / FILE).unlink()
    assert read_generation_defaults(config)["temperature"] == 0.3
    assert "temperature" not in read_generation_defaults(ChatConfig(model=source.path))


@pytest.mark.parametrize(
    ("base", "adapter", "engine", "sent", "expected"),
    [
        ({}, None, {}, {}, {"temperature": 0.3, "top_p": 0.9}),
        ({}, None, {}, {"temperature": 0, "top_p": None}, {"temperature": 0, "top_p": 0.9}),
        ({"temperature": 0.6}, None, {}, {}, {"temperature": 0.6}),
        ({"temperature": 0.6}, {"temperature": 0.2, "eos_token_id": 5}, {}, {}, {"temperature": 0.2}),
        ({}, None, {"override_generation_config": {"temperature": 0.7}}, {}, {"top_p": 0.9}),
        ({}, {"temperature": 0.2}, {"generation_config": "vllm"}, {}, {}),
    ],
)
def test_the_request_wins_then_the_server_then_the_adapter_then_its_base(
    tiny_model_dir: Path,
    tmp_path: Path,
    base: Settings,
    adapter: Settings | None,
    engine: Settings,
    sent: Settings,
    expected: Settings,
) -> None:
    model = shutil.copytree(tiny_model_dir, tmp_path / "base")
    (model / FILE).write_text(json.dumps(base))
    if adapter:
        (tmp_path / FILE).write_text(json.dumps(adapter))
    body = {"prompt": "a", **sent}
    AdapterSampling(ModelArgs(model=str(model), engine=engine)).add_defaults(body, str(tmp_path))
    assert body == {"prompt": "a", **expected}
