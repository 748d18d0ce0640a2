"""All architectures: packed rows with images have the hidden states that transformers computes for each row alone."""

import json
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
import torch
from PIL import Image

from raylm.config.shared import ModelConfig
from raylm.models.attention.packed import SEGMENTS
from raylm.models.load import load_model
from raylm.objectives.module import LossModule
from tests.support.probe import start_probe
from tests.support.vision_models import ARCHITECTURES, NEED_TORCHVISION, build_vision_model
from tests.trainer.support import CPU, load_module, make_config
from tests.training.picture_rows import PictureRows


def _inputs(processor: Any, folder: Path, line: str) -> dict[str, torch.Tensor]:
    """Returns what transformers needs for a row."""
    row = json.loads(line)
    (question, answer) = (message["content"] for message in row["messages"])
    names = row.get("images", [])
    parts = [*[{"type": "image"}] * len(names), {"type": "text", "text": question.replace("<image>", "")}]
    reply = {"role": "assistant", "content": [{"type": "text", "text": answer}]}
    text = processor.apply_chat_template([{"role": "user", "content": parts}, reply], tokenize=False)
    images = [[Image.open(folder / name) for name in names]] if names else None
    return dict(processor(text=[text], images=images, return_tensors="pt"))


@pytest.mark.parametrize("architecture", ARCHITECTURES)
def test_packed_rows_equal_those_of_transformers(architecture: str, tmp_path: Path) -> None:
    if architecture in NEED_TORCHVISION and not find_spec("torchvision"):
        pytest.skip("its image processor needs torchvision: install it as in docs/vision.md")
    from transformers import AutoModelForImageTextToText, AutoProcessor

    folder = build_vision_model(architecture, tmp_path / "model")
    rows = PictureRows(folder, tmp_path)
    chosen = [0, 17, 1, 2, 18, 3, 4]
    module = LossModule(load_model(ModelConfig(path=str(folder)), CPU)).eval()
    start_probe(module).check_attention(packing=True)
    model = AutoModelForImageTextToText.from_pretrained(folder, attn_implementation="eager").eval()
    processor = AutoProcessor.from_pretrained(folder)
    lines = (tmp_path / "questions-0.jsonl").read_text().splitlines()
    expected = []
    with torch.no_grad():
        for row in chosen:
            inputs = _inputs(processor, tmp_path, lines[row])
            assert inputs["input_ids"][0].tolist() == rows.ids[row].tolist()
            expected.append(model.model(**inputs, use_cache=False).last_hidden_state[0])
        packed = module.compute_hidden_states(module.model, rows.batch(chosen))
    torch.testing.assert_close(packed, torch.cat(expected), atol=1e-5, rtol=1e-4)


def test_attention_of_gemma3_follows_the_batch(tmp_path: Path) -> None:
    """Image tokens need a mask. Gradient checkpointing computes layers again in the backward pass."""
    folder = build_vision_model("gemma3", tmp_path / "model")
    rows = PictureRows(folder, tmp_path)
    gradients = []
    used = []
    for attention in ("segments", "sdpa"):
        options = (f"model.attention={attention}", "training.gradient_checkpointing=true")
        module = load_module(make_config(folder, tmp_path, *options), CPU, "fp32").train()
        for chosen in ([0], [16, 17, 18], [1]):  # the packed rows have no image
            module(rows.batch(chosen))[0].backward()
            used.append(module.model.config.get_text_config()._attn_implementation)
        gradients.append([parameter.grad for _, parameter in module.named_trainable_parameters()])
    assert used == ["sdpa", SEGMENTS, "sdpa", "sdpa", "sdpa", "sdpa"]
    torch.testing.assert_close(*gradients, rtol=1e-4, atol=1e-4)
