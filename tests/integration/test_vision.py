"""Rows with images on a Ray cluster, and the example in examples/vision."""

import json
from pathlib import Path

import pytest

from examples.vision.tiny import write_data
from raylm.config.data import DataConfig
from raylm.config.load import load_config
from raylm.config.shared import ModelConfig
from raylm.config.train import TrainConfig
from raylm.data.batching.micro_batches import MicroBatch, PackingOptions, plan_micro_batches
from raylm.data.batching.prefetch import BatchReader
from raylm.data.batching.reader import StepReader, StepRows
from raylm.data.batching.sampler import BatchOrder
from raylm.data.streaming.window_reader import tokenize_all
from raylm.data.tokenization.source import TokenizerSource
from raylm.data.tokenization.table import gather_examples, gather_sequences
from raylm.errors import DataError
from raylm.training.preflight import check_run
from tests.data.support import open_train

EXAMPLE = Path(__file__).parents[2] / "examples/vision/sft.yaml"


def test_the_example_would_start(vision_model_dir: Path, tmp_path: Path) -> None:
    paths = {"model.path": str(vision_model_dir), "data.eval": str(write_data(tmp_path, 4, seed=1))}
    config = load_config(TrainConfig, EXAMPLE, {**paths, "data.train": str(write_data(tmp_path, 4))})
    check_run(config.replace({"run.output": str(tmp_path / "run")}))


def test_micro_batches_have_the_images_of_their_rows(vision_model_dir: Path, tmp_path: Path) -> None:
    """In the order of the sequences. Rows with images are not cached, because the images may change."""

    data = write_data(tmp_path, 12)
    section = DataConfig(train=(str(data),), max_seq_len=64, cache=str(tmp_path / "cache"))
    source = TokenizerSource(str(vision_model_dir), "m")
    table, report = tokenize_all(open_train(section, source))
    assert report.used == 12
    assert not any((tmp_path / "cache/tokens").glob("[!.]*"))
    plan = BatchOrder(global_batch_size=2, num_steps=6, steps_per_epoch=(6,))
    batches = list(StepReader(table, plan).iter_steps())
    asked = [json.loads(line)["images"] for line in data.read_text().splitlines()]
    for batch in batches:
        names = [str(tmp_path / name) for row in batch.rows for name in asked[row]]
        assert [image.partition(" ")[2] for image in gather_sequences(table, batch.rows).images] == names
    assert sum(len(batch.rows) for batch in batches) == 12
    reader = BatchReader(ModelConfig(path=str(vision_model_dir)))

    def plan_step(step: StepRows) -> list[MicroBatch]:
        return plan_micro_batches(gather_examples(step.table, step.rows), PackingOptions(128))

    read = [batch for [batch] in reader.read(batches, plan_step)]
    assert [batch.step for batch in read] == list(range(len(batches))), "threads keep the order"
    assert sum(batch.images["pixel_values"].shape[1] for batch in read if batch.images) == sum(map(len, asked))
    (tmp_path / asked[0][0]).unlink()
    with pytest.raises(DataError, match=r" cannot be read: there is no such file"):
        list(reader.read(batches, plan_step))
