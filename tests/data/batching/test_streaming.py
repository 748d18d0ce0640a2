"""Datasets read in windows: the same steps from any start, each row once per pass, and errors that stop a run."""

import gzip
import json
import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from raylm.data.batching.streaming import WindowedData, split_windows
from raylm.data.tokenization.pipeline import iter_raw_tables

from raylm.config.data import DataConfig
from raylm.config.objective import ObjectiveConfig
from raylm.data import estimate
from raylm.data.batching import streaming
from raylm.data.sources.resolve import list_files
from raylm.data.tokenization.row_tokenizer import HEAD_SCHEMA
from raylm.data.tokenization.source import TokenizerSource, build_row_tokenizer
from raylm.data.tokenization.table import gather_sequences
from raylm.errors import ConfigError, DataError
from raylm.runs.metrics import read_metrics
from raylm.training.datasets import prepare_data
from raylm.training.fingerprint import compute_run_fingerprint
from raylm.training.resolve import resolve
from raylm.training.run_length import plan_order
from tests import in_driver
from tests.training.support import make_config


@settings(deadline=None)
@given(st.lists(st.tuples(st.integers(0, 9), st.booleans()), max_size=40), st.integers(1, 30), st.data())
def test_cuts_depend_on_the_rows_alone(rows: list[tuple[int, bool]], window_tokens: int, data: Any) -> None:
    """All sequences of a row are in the same window."""
    indices = np.cumsum([is_new for _, is_new in rows]) if rows else []
    table = pa.Table.from_pylist(
        [
            {"file": 0, "index": int(index), "length": length, "reason": ""}
            for index, (length, _) in zip(indices, rows, strict=True)
        ],
        HEAD_SCHEMA,
    )
    places = sorted(data.draw(st.lists(st.integers(0, len(rows)), max_size=5)))
    blocks = [table.slice(start, end - start) for start, end in zip([0, *places], [*places, len(rows)], strict=True)]
    found = [pa.concat_tables(window) for window in split_windows(blocks, window_tokens)]
    expected: list[list[int]] = []
    for number in dict.fromkeys(int(index) for index in indices):
        if not expected or sum(sum(table["length"].to_numpy()[indices == n]) for n in expected[-1]) >= window_tokens:
            expected.append([])
        expected[-1].append(number)
    assert [sorted(set(window["index"].to_pylist())) for window in found] == expected
    assert sum(window.num_rows for window in found) == len(rows)


@pytest.fixture
def data(tiny_model_dir: Path, tmp_path: Path) -> WindowedData:
    """Two datasets: 60 rows in two files, and 20 rows with weight 2."""
    for name, first, count in (("a/1", 0, 25), ("a/2", 25, 35), ("b", 60, 20)):
        file = tmp_path / f"{name}.jsonl"
        file.parent.mkdir(exist_ok=True)
        file.write_text("".join(json.dumps({"text": f"number {n}"}) + "\n" for n in range(first, first + count)))
    sources = ({"path": str(tmp_path / "a")}, {"path": str(tmp_path / "b.jsonl"), "weight": 2})
    section = DataConfig.model_validate({"train": sources, "max_seq_len": 64, "window_tokens": 300})
    source = TokenizerSource(str(tiny_model_dir), "tiny")
    folder = tmp_path / "run"
    folder.mkdir()
    return WindowedData(
        list_files(section.train), section, ObjectiveConfig(), source, [60, 20], folder, 3, 64, 2, 30, (15, 15), ""
    )


class _Here:
    """A WindowReader in this process instead of an actor."""

    def __init__(self, data: WindowedData) -> None:
        self._reader = streaming.WindowReader(data)
        self.find = self

    def remote(self, step: int) -> Any:
        import ray

        return ray.put(self._reader.find(step))


def _steps(data: WindowedData, start_step: int = 0) -> list[dict[str, Any]]:
    """Returns the micro-batches of a run."""
    batches = streaming.iter_windowed_batches(_Here(data), 1, num_steps=data.num_steps, start_step=start_step)
    return [
        {"step": batch.step, "epoch": batch.epoch, "input_ids": np.concatenate(ids).tolist() if ids else [0]}
        for batch in batches
        for ids in [gather_sequences(batch.table, batch.rows).input_ids]
    ]


@pytest.fixture
def without_actors(monkeypatch: pytest.MonkeyPatch) -> None:
    """Tokenizes in this process, because actors of Ray Data need longer to start than the rest of the test."""

    def tokenized(data: WindowedData, tokenizer: Any, start: streaming.Position) -> Iterator[pa.Table]:
        rows = build_row_tokenizer(data.files, data.config, data.source, tokenizer)
        yield from map(rows.tokenize, iter_raw_tables(streaming.interleave_datasets(data, start)))

    monkeypatch.setattr(streaming, "_tokenize", tokenized)


@pytest.mark.usefixtures("ray_cluster", "without_actors")
def test_windows_resume_from_any_step(data: WindowedData, tokenizer: Any) -> None:
    whole = _steps(data)
    assert [row["step"] for row in whole] == [step for step in range(30) for _ in range(2)]
    notes = (data.folder / streaming.WINDOWS_FILE).read_text()
    starts = [json.loads(line)["start"] for line in notes.splitlines() if line]
    assert len(starts) > 6
    for step in range(1, 30, 4):
        assert _steps(data, step) == whole[2 * step :]
    assert (data.folder / streaming.WINDOWS_FILE).read_text() == notes
    (data.folder / streaming.WINDOWS_FILE).write_text(notes[: len(notes) // 2])  # the disk was full
    assert _steps(data, 17) == whole[34:]
    (data.folder / streaming.WINDOWS_FILE).unlink()  # then all is read again
    assert _steps(data, 17) == whole[34:]
    second = next(start["step"] for start in starts if start["epoch"] == 1)
    seen = Counter(_numbers(tokenizer, whole[: 2 * second]))
    assert seen == {number: 1 + (number >= 60) for number in range(80)}, "each row as often as its weight says"
    assert max(_numbers(tokenizer, whole[: 2 * starts[1]["step"]])) >= 60, "each window has rows of both datasets"


def _numbers(tokenizer: Any, rows: list[dict[str, Any]]) -> list[int]:
    text = " ".join(tokenizer.decode(row["input_ids"]) for row in rows)
    return [int(number) for number in re.findall(r"number (\d+)", text)]


@pytest.mark.usefixtures("ray_cluster", "without_actors")
def test_a_run_takes_the_steps_of_its_windows(data: WindowedData, tiny_model_dir: Path, tmp_path: Path) -> None:
    """Also after a malformed row, which is counted."""
    path = Path(data.files[1].path)
    path.write_text(path.read_text() + "{broken\n")
    with pytest.raises(DataError, match=r"2\.jsonl: line 36: .*quarantine"):
        _steps(data)
    with pytest.raises(DataError, match=r"cannot be used with objective\.name=reward"):
        _steps(replace(data, objective=ObjectiveConfig(name="reward")))
    section = data.config.model_copy(update={"on_bad_row": "quarantine"})
    data = replace(data, config=section, num_steps=8, folder=tmp_path)
    expected = _steps(data)
    config: dict[str, Any] = {
        "model.path": str(tiny_model_dir),
        "data": section.model_dump(exclude_defaults=True),
        "run": {"dir": str(tmp_path / "trained"), "seed": data.seed},
        "training": {"global_batch_size": 2, "precision": "fp32", "max_steps": 8},
        "cluster.cpus_per_worker": 1,
        "metrics.report_to": [],
        "export.enabled": False,
    }
    result = in_driver.train(config)
    assert result.data == data.summarize()
    assert result.data["rejected"] == {"malformed": 1}
    assert json.loads((tmp_path / "trained" / "rejected.jsonl").read_text())["line"] == 36
    tokens = [sum(len(row["input_ids"]) for row in expected[step : step + 2]) for step in range(0, 16, 2)]
    assert [entry["train/tokens"] for entry in read_metrics(tmp_path / "trained")] == tokens


@pytest.mark.usefixtures("ray_cluster", "without_actors")
def test_reading_continues_after_an_error(data: WindowedData, monkeypatch: pytest.MonkeyPatch) -> None:
    """Such as a lost connection, after which Ray Train restarts the workers."""
    plan = streaming._plan_window
    whole = _steps(data)
    reader = streaming.WindowReader(data)
    reader.find(0)

    def fail(*_: Any) -> Any:
        raise ConnectionError

    monkeypatch.setattr(streaming, "_plan_window", fail)
    with pytest.raises(ConnectionError):
        reader.find(29)
    monkeypatch.setattr(streaming, "_plan_window", plan)
    monkeypatch.setattr(streaming, "WindowReader", lambda _: reader)
    assert _steps(data, 5) == whole[10:]


@pytest.mark.usefixtures("ray_cluster", "without_actors")
def test_the_first_window_is_read_before_a_worker_asks(data: WindowedData) -> None:
    """Its errors are raised only when a worker asks."""
    streaming.WindowReader(data).prepare(data.num_steps)  # the run had finished
    assert not (data.folder / streaming.WINDOWS_FILE).exists()
    reader = streaming.WindowReader(data)
    reader.prepare(0)
    for file in data.files:
        Path(file.path).write_text("{broken\n")
    assert reader.find(0).start.step == 0
    reader = streaming.WindowReader(data)
    reader.prepare(0)
    with pytest.raises(DataError, match="line 1"):
        reader.find(0)


@pytest.mark.usefixtures("ray_cluster", "without_actors")
def test_windows_skip_blank_rows_and_stop_at_unused_content(data: WindowedData) -> None:
    path = Path(data.files[2].path)
    usable = path.read_text()
    path.write_text(usable.replace("\n", '\n{"text": ""}\n' * 3))
    expected = _steps(data)
    assert _steps(data, 20) == expected[40:]
    path.write_text(usable + json.dumps({"text": "Who?", "label": "It is me."}))
    with pytest.raises(DataError, match=r"b\.jsonl: line 21: .* does not use the column label"):
        _steps(replace(data, num_steps=90))


@pytest.mark.usefixtures("ray_cluster", "without_actors")
def test_windows_without_usable_rows(data: WindowedData) -> None:
    """They have no steps. Rows after the last usable one are also checked."""
    section = data.config.model_copy(update={"on_bad_row": "quarantine", "window_tokens": 1})
    path = Path(data.files[2].path)
    usable = path.read_text()
    path.write_text(usable + "{broken\n" * 8)
    in_rows = replace(data, config=section, num_steps=90)
    expected = _steps(in_rows)
    assert {row["epoch"] for row in expected} == {0, 1}
    for start in (1, 79, 80, 81):
        assert _steps(in_rows, start) == expected[2 * start :]
    with pytest.raises(DataError, match=r"b\.jsonl: line 21: .*quarantine"):
        _steps(data)
    path.write_text("{broken\n" * 80)
    (data.folder / streaming.WINDOWS_FILE).unlink()
    with pytest.raises(DataError, match=r"rows are rejected \(malformed \d+\), more than data.max_bad_ratio=0.2"):
        _steps(replace(data, config=section))


@pytest.mark.usefixtures("ray_cluster")
def test_the_steps_of_an_epoch_are_estimated(
    tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(estimate, "SMALL_BYTES", -1)
    monkeypatch.setattr(estimate, "SAMPLE_ROWS", 16)
    texts = "".join(json.dumps({"text": f"number {n}"}) + "\n" for n in range(64))
    (tmp_path / "plain.jsonl").write_text(texts)
    with gzip.open(tmp_path / "packed.jsonl.gz", "wt") as file:
        file.write(texts)
    settings = ("data.window_tokens=100", "training.max_steps=500")
    whole = plan_order(make_config(tiny_model_dir, tmp_path), np.full(64, 9, np.int32), None).steps_per_epoch[0]
    for name, steps in (("plain.jsonl", whole), ("packed.jsonl.gz", 500)):  # a compressed file does not tell its length
        config = make_config(tiny_model_dir, tmp_path, f"data.train={tmp_path / name}", *settings)
        found = prepare_data(resolve(config), tmp_path).windows
        assert found is not None
        assert found.num_steps == 500
        assert found.steps_per_epoch[0] == pytest.approx(steps, abs=1)
    monkeypatch.setattr(estimate, "MAX_SEQUENCES", 8)  # the table of a very large dataset
    (tmp_path / "small.jsonl").write_text('{"text": "number 1"}\n')
    both = f"data.train=[{tmp_path / 'plain.jsonl'}, {tmp_path / 'small.jsonl'}]"
    found = prepare_data(resolve(make_config(tiny_model_dir, tmp_path, both, *settings)), tmp_path).windows
    assert found is not None
    assert min(found.sizes) > 0, "a small dataset keeps its place beside it"
    with pytest.raises(ConfigError, match=r"data\.window_tokens needs training\.max_steps"):
        make_config(tiny_model_dir, tmp_path, "data.window_tokens=100")


@pytest.mark.usefixtures("ray_cluster")
def test_the_cache_does_not_change_the_data_of_a_resumed_run(
    tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another run can fill the cache in the meantime."""
    monkeypatch.setattr(estimate, "SMALL_BYTES", -1)
    monkeypatch.setattr(estimate, "SAMPLE_ROWS", 16)
    (tmp_path / "a.jsonl").write_text(
        "".join(json.dumps({"text": f"{'long ' * (n % 8)}text"}) + "\n" for n in range(64))
    )
    settings = (f"data.train={tmp_path / 'a.jsonl'}", f"data.cache={tmp_path / 'cache'}", "training.max_steps=5")
    config = make_config(tiny_model_dir, tmp_path, *settings, "data.window_tokens=100")
    first = prepare_data(resolve(config), tmp_path)
    prepare_data(resolve(make_config(tiny_model_dir, tmp_path, *settings)), tmp_path)
    again = prepare_data(resolve(config), tmp_path)
    assert first.windows is not None
    assert again.windows is not None
    assert again.windows.sizes == first.windows.sizes
    identities = [
        compute_run_fingerprint(config, data.table, loss_tokens=data.report.loss_tokens) for data in (first, again)
    ]
    assert identities[0] == identities[1]


@pytest.mark.usefixtures("ray_cluster", "without_actors")
def test_a_fraction_of_a_dataset_is_used_over_all_windows(data: WindowedData, tokenizer: Any) -> None:
    sources = [data.config.train[0], data.config.train[1].model_copy(update={"weight": 0.25})]
    section = data.config.model_copy(update={"train": tuple(sources), "window_tokens": 60})
    used = _numbers(tokenizer, [row for row in _steps(replace(data, config=section)) if not row["epoch"]])
    assert sum(number >= 60 for number in used) == pytest.approx(20 / 4, abs=1)
