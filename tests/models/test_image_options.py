"""`model.image_processor` is checked early, and follows a run's model wherever it's used."""

import json
import logging
import shutil
from pathlib import Path
from typing import Any

import pytest
from transformers import AutoProcessor

import raylm
from examples.vision.tiny import SIDE, write_data
from raylm.config.serving import ModelArgs
from raylm.config.shared import ModelConfig
from raylm.engines.vllm_engine import make_model_options
from raylm.errors import ConfigError
from raylm.evaluation.measuring.candidates import locate_models
from raylm.models.files.export_record import ExportRecord, read_record
from raylm.models.image_options import check_image_options
from raylm.models.tokenizer import read_image_settings
from raylm.models.vision import write_image_options
from raylm.serving.engine_args import add_adapter_settings
from raylm.serving.templates import describe_image_mismatch
from raylm.training.checks.models import check_models
from raylm.training.data.datasets import prepare_data
from raylm.training.resolve import make_inputs_absolute, resolve
from tests.support.fake_hub import serve_hub
from tests.support.vision_models import build_vision_model
from tests.trainer.support import make_config, run_in_process
from tests.training.picture_rows import PictureRows

FIVE_TILES = {"do_image_splitting": True, "size": {"longest_edge": 2 * SIDE}}


@pytest.mark.parametrize(
    ("options", "where"),
    [
        ({"max_pixels": 100}, "model.image_processor.max_pixels"),
        ({"image_mean": [0.5, 0.5]}, "model.image_processor"),
        ({"size": {"longest": 8}}, "model.image_processor"),
        ({"max_image_size": {"longest_edge": 2 * SIDE}}, "model.image_processor"),
    ],
)
def test_unusable_options_are_refused(vision_model_dir: Path, options: dict[str, Any], where: str) -> None:
    with pytest.raises(ConfigError) as caught:
        check_image_options(ModelConfig(path=str(vision_model_dir), image_processor=options))
    assert caught.value.where == where


@pytest.mark.integration
def test_an_option_that_the_processor_overrides_is_refused(tmp_path: Path) -> None:
    model = build_vision_model("gemma3", tmp_path / "model")
    with pytest.raises(ConfigError) as caught:
        check_image_options(ModelConfig(path=str(model), image_processor={"do_pan_and_scan": True}))
    assert caught.value.where == "model.image_processor.do_pan_and_scan"


def test_a_text_model_takes_no_options(tiny_model_dir: Path, vision_model_dir: Path, tmp_path: Path) -> None:
    own_value = "image_processor.do_image_splitting=false"
    check_models(make_config(vision_model_dir, tmp_path, own_value))
    with pytest.raises(ConfigError) as caught:
        check_models(make_config(tiny_model_dir, tmp_path, own_value))
    assert caught.value.where == "model.image_processor"


def test_options_are_saved_in_the_older_file_layout(tmp_path: Path) -> None:
    (tmp_path / "processor_config.json").write_text('{"image_seq_len": 64}')
    (tmp_path / "preprocessor_config.json").write_text('{"min_pixels": 1, "max_pixels": 9}')
    write_image_options(tmp_path, {"max_pixels": 4})
    assert read_image_settings(str(tmp_path), None) == {"min_pixels": 1, "max_pixels": 4}


@pytest.mark.parametrize("is_pushed", [False, True])
def test_new_options_are_added_to_inherited_ones(is_pushed: bool, vision_model_dir: Path, tmp_path: Path) -> None:
    base = shutil.copytree(vision_model_dir, tmp_path / "base")
    ExportRecord(image_processor={"min_pixels": 1, "max_pixels": 4}).write(base)
    settings = ["image_processor.min_pixels=2", f"data.train={write_data(tmp_path, 2)}"]
    config = make_config(base, tmp_path / "run", *settings, f"model.path={'org/rows' if is_pushed else base}")
    with serve_hub(tmp_path / "hub") as hub:
        hub.commit({file.name: file.read_bytes() for file in base.iterdir()})
        assert resolve(config).config.model.image_processor == {"min_pixels": 2, "max_pixels": 4}


@pytest.mark.integration
def test_options_follow_the_model(vision_model_dir: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    base = shutil.copytree(vision_model_dir, tmp_path / "base")
    write_image_options(base, FIVE_TILES)
    options = {"do_image_splitting": False}
    data = write_data(tmp_path, 16)
    run = tmp_path / "run"
    settings = ("training.method=lora", "training.max_steps=1", "export.enabled=true", f"data.train={data}")
    config = make_config(base, run, f"image_processor={json.dumps(options)}", *settings)
    with caplog.at_level(logging.INFO, logger="raylm"):
        prepare_data(resolve(config), tmp_path, tmp_path / "scratch")
    assert " 4 tokens per image" in caplog.text
    run_in_process(config, PictureRows(vision_model_dir, tmp_path))

    adapter = run / "adapter"
    raylm.merge_adapter(adapter, tmp_path / "merged")
    for folder in (run / "export", adapter, tmp_path / "merged"):
        assert AutoProcessor.from_pretrained(folder).image_processor.do_image_splitting is False
    next_stage = make_config(base, tmp_path / "next", "training.method=lora", f"lora.adapter={adapter}")
    assert make_inputs_absolute(next_stage).model.image_processor == options

    chat = {"images": next(tmp_path.rglob("*.png")), "max_tokens": 2, "max_model_len": 36}  # too short for five tiles
    raylm.chat(adapter, "What?", **chat)
    with pytest.raises(raylm.DataError):
        raylm.chat(base, "What?", **chat)

    for against, expected in (("auto", options), (base, options), (vision_model_dir, {})):
        old, new = locate_models(raylm.EvaluateConfig(model=str(adapter), data=str(data), against=str(against)))
        assert old.config.image_processor == expected
        assert make_model_options(new.config.source, {})["mm_processor_kwargs"] == options

    server = ModelArgs(model=str(base), adapter=str(adapter))
    assert describe_image_mismatch(server, read_record(adapter), "adapter")
    assert describe_image_mismatch(add_adapter_settings(server), read_record(adapter), "adapter") is None
