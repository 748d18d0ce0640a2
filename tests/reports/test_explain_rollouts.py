"""`raylm explain` names a rollout's prompt as it names a row of offline training."""

from pathlib import Path

import pyarrow as pa
import pytest
from pyarrow import feather

from raylm.config.data import DataConfig
from raylm.data.dataset import FileDataset
from raylm.data.detection.resolve import list_files
from raylm.data.prompts import NO_REWARDS, PromptOptions
from raylm.data.tokenization.raw_tables import read_files
from raylm.data.tokenization.report import make_table
from raylm.data.tokenization.source import TokenizerSource
from raylm.reports.explain import _read_rollouts
from raylm.rollouts.collector import ROLLOUT_SCHEMA, _build_rollout_rows, fetch_prompts
from raylm.rollouts.engine import Rollout
from raylm.runs.row_log import read_trained_rows
from raylm.runs.run_dir import RunDir


@pytest.mark.parametrize(
    ("name", "content", "number"),
    [
        ("a.jsonl", '{"prompt": "a"}\n\n{"prompt": "b"}\n', 3),
        ("a.json", '[{"prompt": "a"}, {"prompt": "b"}]', 2),
        ("a.csv", "prompt,answer\na,x\nb,y\n", 3),
    ],
)
def test_a_rollout_has_the_row_of_its_prompt(
    tiny_model_dir: Path, tmp_path: Path, name: str, content: str, number: int
) -> None:
    (tmp_path / name).write_text(content)
    config = DataConfig(train=str(tmp_path / name))
    files = list_files(config.train)
    reader = FileDataset(
        tuple(files), config, model=TokenizerSource(str(tiny_model_dir), "tiny"), prompts=PromptOptions(99, NO_REWARDS)
    )
    table, _ = make_table([reader.tokenize(raw) for raw in read_files([0], files, config)], files, config.train)
    (prompt,) = fetch_prompts(table, [1])
    (row,) = _build_rollout_rows(prompt, Rollout(sequences=[], text="yes", is_truncated=False))
    batch = pa.Table.from_pylist([{**row, "step": 0, "reward": 1.0}], ROLLOUT_SCHEMA)
    feather.write_feather(batch, tmp_path / "batch-000000.feather")
    (recorded,) = _read_rollouts(tmp_path, read_trained_rows(RunDir(tmp_path)))
    assert (recorded.path, recorded.explained.row) == (str(tmp_path / name), f"{name}:{number}")
