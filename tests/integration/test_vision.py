"""Rows with images on a Ray cluster, and the example in examples/vision."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from examples.vision.tiny import write_data
from raylm.cli import main
from raylm.config.data import DataConfig
from raylm.config.load import load_config
from raylm.config.shared import ModelConfig
from raylm.config.train import TrainConfig
from raylm.data.batching.prefetch import BatchReader
from raylm.data.batching.reader import StepReader
from raylm.data.batching.sampler import PackingOptions, plan_run
from raylm.data.tokenization.source import TokenizerSource
from raylm.data.tokenization.table import gather_sequences
from raylm.data.tokenization.window_reader import tokenize_files
from raylm.errors import DataError
from raylm.training.checks import check_run
from tests import in_driver

EXAMPLE = Path(__file__).parents[2] / "examples/vision/sft.yaml"


def test_the_example_would_start(vision_model_dir: Path, tmp_path: Path) -> None:
    paths = {"model.path": str(vision_model_dir), "data.eval": str(write_data(tmp_path, 4, seed=1))}
    config = load_config(TrainConfig, EXAMPLE, {**paths, "data.train": str(write_data(tmp_path, 4))})
    check_run(config.model_copy(update={"run": config.run.model_copy(update={"dir": str(tmp_path / "run")})}))


def test_micro_batches_have_the_images_of_their_rows(vision_model_dir: Path, tmp_path: Path) -> None:
    """In the order of the sequences. Rows with images are not cached, because the images may change."""

    data = write_data(tmp_path, 12)
    section = DataConfig(train=(str(data),), max_seq_len=64, cache=str(tmp_path / "cache"))
    source = TokenizerSource(str(vision_model_dir), "m")
    table, report = tokenize_files(section.train, section, source)
    assert report.used == 12
    assert not any((tmp_path / "cache/tokens").iterdir())
    plan = plan_run(table.lengths, PackingOptions(64, True, True, 0), num_epochs=1, global_batch_size=2)
    batches = list(StepReader(table, plan).iter_batches(2))
    asked = [json.loads(line)["images"] for line in data.read_text().splitlines()]
    for batch in batches:
        names = [str(tmp_path / name) for row in batch.rows for name in asked[row]]
        assert [image.partition(" ")[2] for image in gather_sequences(table, batch.rows).images] == names
    assert sum(len(batch.rows) for batch in batches) == 12
    reader = BatchReader(ModelConfig(path=str(vision_model_dir)))
    read = list(reader.read(batches))
    assert [batch.step for batch in read] == list(range(len(batches))), "threads keep the order"
    assert sum(batch.images["pixel_values"].shape[1] for batch in read if batch.images) == sum(map(len, asked))
    (tmp_path / asked[0][0]).unlink()
    with pytest.raises(DataError, match=r" cannot be read: there is no such file"):
        list(reader.read(batches))


ASK_VLLM = """
import json, sys
from pathlib import Path
from raylm.data.formats.images import as_data_url
from vllm import LLM, SamplingParams

model, data = map(Path, sys.argv[1:])
options = {"dtype": "float32", "enforce_eager": True, "max_model_len": 512, "kv_cache_memory_bytes": 2**26}
engine = LLM(str(model), **options)
rows = [json.loads(line) for line in data.read_text().splitlines()]
chats = []
for row in rows:
    urls = [as_data_url(str(data.parent / name)) for name in row["images"]]
    parts = [{"type": "image_url", "image_url": {"url": url}} for url in urls]
    question = row["messages"][0]["content"].replace("<image>", "")
    chats.append([{"role": "user", "content": [*parts, {"type": "text", "text": question}]}])
answers = engine.chat(chats, SamplingParams(temperature=0, max_tokens=8), use_tqdm=False)
(data.parent / "answers.json").write_text(json.dumps([answer.outputs[0].text for answer in answers]))
"""


@pytest.mark.slow  # the parts are tested above, and in the two files test_images.py
def test_the_example_learns_to_see(
    ray_cluster: Any, vision_model_dir: Path, tmp_path: Path, vllm: Any, capsys: pytest.CaptureFixture[str]
) -> None:
    """The exported model answers questions about new pictures, and gives the same answers in transformers, vLLM and
    `raylm chat`."""
    import torch
    from PIL import Image
    from transformers import AutoModelForImageTextToText, AutoProcessor

    overrides = {
        "model.path": str(vision_model_dir),
        "data.train": str(write_data(tmp_path, 1500)),
        "data.eval": [],
        "training.eval_interval_steps": None,
        "run.dir": str(tmp_path / "run"),
    }
    result = in_driver.train(EXAMPLE, overrides)
    model = AutoModelForImageTextToText.from_pretrained(result.export_dir, dtype=torch.float32)
    processor = AutoProcessor.from_pretrained(result.export_dir)
    data = write_data(tmp_path, 36, seed=1)
    rows = [json.loads(line) for line in data.read_text().splitlines()]
    answers = []
    for row in rows:
        question = row["messages"][0]["content"].replace("<image>", "")
        parts = [*[{"type": "image"}] * len(row["images"]), {"type": "text", "text": question}]
        text = processor.apply_chat_template([{"role": "user", "content": parts}], add_generation_prompt=True)
        images = [[Image.open(tmp_path / name) for name in row["images"]]]
        inputs = processor(text=[text], images=images, return_tensors="pt")
        output = model.generate(**inputs, max_new_tokens=8, do_sample=False)[0, inputs["input_ids"].shape[1] :]
        answers.append(processor.tokenizer.decode(output, skip_special_tokens=True))
    assert (
        np.mean([answer == row["messages"][1]["content"] for answer, row in zip(answers, rows, strict=True)]) > 11 / 12
    )
    vllm.run(ASK_VLLM, tmp_path, result.export_dir, str(data))
    assert json.loads((tmp_path / "answers.json").read_text()) == answers
    images = [f"--image={tmp_path / name}" for name in rows[0]["images"]]
    question = rows[0]["messages"][0]["content"].replace("<image>", "")
    assert main(["chat", result.export_dir, *images, question]) == 0
    assert capsys.readouterr().out.endswith(f"{answers[0]}\n")
