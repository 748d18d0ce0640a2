"""Which tools a run finds in all its rows."""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

from raylm.runs.run_dir import OTHER_TOOLS_FILE, RunDir
from raylm.training.data.datasets import PreparedData, prepare_data
from raylm.training.data.feeder import FeederJob, WindowChecker
from raylm.training.resolve import resolve
from tests.data.support import chat
from tests.support.history import discard
from tests.trainer.support import make_config

TOOLS = [{"type": "function", "function": {"name": name, "description": "Does it."}} for name in "fg"]
WINDOWS = ("data.window_bytes=3000", "data.shuffle=false")
STREAMED = (*WINDOWS, "training.num_epochs=null", "training.max_steps=99")


def prepare(model: Path, folder: Path, changed: Mapping[int, Any], *settings: str) -> tuple[PreparedData, FeederJob]:
    """Prepares 30 rows that offer TOOLS, except those in `changed`."""
    rows = [{**chat(f"q{index}", "a"), "tools": changed.get(index, TOOLS)} for index in range(30)]
    (folder / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    usual = [f"data.train={folder}/rows.jsonl", "data.template=qwen2_5_1m", "data.max_seq_len=1024"]
    config = make_config(model, folder, *usual, *settings)
    data = prepare_data(resolve(config), folder, folder / "scratch")
    return data, FeederJob.from_data(config, RunDir(folder), data, discard)


@pytest.mark.parametrize(
    ("last", "common"), [(TOOLS, TOOLS), (TOOLS[::-1], TOOLS), (json.dumps(TOOLS), TOOLS), (TOOLS[:1], []), (None, [])]
)
def test_every_row_counts(tiny_model_dir: Path, tmp_path: Path, last: Any, common: list[Any]) -> None:
    assert prepare(tiny_model_dir, tmp_path, {29: last})[0].read_common_tools() == common


def test_tools_that_the_template_drops_were_never_offered(tiny_model_dir: Path, tmp_path: Path) -> None:
    assert prepare(tiny_model_dir, tmp_path, {}, "data.template=auto")[0].read_common_tools() == []


@pytest.mark.parametrize("last", [TOOLS, TOOLS[:1]])
def test_a_streamed_window_can_disprove_them(tiny_model_dir: Path, tmp_path: Path, last: Any) -> None:
    data, job = prepare(tiny_model_dir, tmp_path, {29: last}, *STREAMED)
    assert (data.is_fully_read, data.read_common_tools()) == (False, TOOLS)
    checker = WindowChecker(job)
    for number in range(1, len(data.dataset.windows)):
        checker.prepare(number)
    assert (tmp_path / OTHER_TOOLS_FILE).exists() == (last != TOOLS)


@pytest.mark.parametrize(("last", "common"), [(TOOLS, TOOLS), (None, [])])
def test_counted_windows_and_online_prompts(tiny_model_dir: Path, tmp_path: Path, last: Any, common: list[Any]) -> None:
    counted, _ = prepare(tiny_model_dir, tmp_path, {29: last}, *WINDOWS, "training.max_steps=null", "num_epochs=1")
    assert (len(counted.counts) > 1, counted.read_common_tools()) == (True, common)
    (tmp_path / "rewards.py").write_text("def rate(completions): ...")
    online = ["objective=grpo", f"rollout.rewards={tmp_path}/rewards.py:rate", "rollout.max_tokens=8"]
    assert prepare(tiny_model_dir, tmp_path, {29: last}, *online)[0].read_common_tools() == common
