import json
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

from raylm.config.data import DataConfig
from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.data.batching.split import select_held_out
from raylm.data.estimate import estimate_dataset
from raylm.data.tokenization.source import TokenizerSource
from raylm.data.tokenization.table import SourceWeights, TokenTable
from raylm.training.datasets import open_reader, prepare_data, select_training_rows
from raylm.training.fingerprint import compute_settings_fingerprint
from raylm.training.resolve import resolve
from tests.data.support import chat

DIGESTS = np.random.default_rng(1).integers(2**63, size=1000).astype(np.uint64)
ROWS = np.arange(1000)
Rows = set[tuple[int, int]]


def _table(rows: np.ndarray, digests: np.ndarray, prompts: np.ndarray | None = None) -> TokenTable:
    nothing = np.zeros(len(rows), np.int32)
    prompts = digests if prompts is None else prompts
    return TokenTable(nothing, rows, digests, prompts, SourceWeights(nothing, np.ones(1)), pa.table({}))


def _select(table: TokenTable, ratio: float, *, seed: int, num_windows: int = 1) -> np.ndarray:
    """Returns (n,) bool: True for the evaluation rows of a first window."""
    return select_held_out(table, ratio, seed=seed, num_windows=num_windows).find(table)


@pytest.mark.parametrize(("share", "count"), [(0.05, 50), (0.5, 500), (1e-6, 1)])
def test_the_share_is_exact_and_follows_the_seed(share: float, count: int) -> None:
    chosen = _select(_table(ROWS, DIGESTS), share, seed=3)
    assert chosen.sum() == count
    assert (chosen == _select(_table(ROWS, DIGESTS), share, seed=3)).all()
    assert (chosen != _select(_table(ROWS, DIGESTS), share, seed=4)).any()


def test_the_order_of_rows_does_not_matter() -> None:
    order = np.random.default_rng(2).permutation(1000)
    chosen = _select(_table(ROWS, DIGESTS), 0.1, seed=0)
    assert (_select(_table(ROWS, DIGESTS[order]), 0.1, seed=0) == chosen[order]).all()


def test_copies_and_pieces_of_a_row_stay_together() -> None:
    """Each row exists twice and has two sequences. The second sequence is the same in all rows."""
    digests = np.stack([np.tile(DIGESTS[:100], 2), np.zeros(200, np.uint64)], axis=1).ravel()
    chosen = _select(_table(np.repeat(np.arange(200), 2), digests), 0.2, seed=0).reshape(2, 100, 2)
    assert chosen.sum() == 80
    assert (chosen == chosen[:1, :, :1]).all()


def _make_rows(kind: str, prompt: str) -> list[dict[str, Any]]:
    """Returns two rows with the same prompt."""
    completion = chr(ord("b") + len(prompt) % 20)
    return {
        "copies of labeled completions": [{"prompt": prompt, "completion": completion, "label": True}] * 2,
        "labeled completions": [{"prompt": prompt, "completion": text, "label": text == "b"} for text in "bc"],
        "pairs": [{"prompt": prompt, "chosen": text, "rejected": "d"} for text in "bc"],
        "conversations": [chat(prompt, text) for text in "bc"],
        "texts": [{"text": prompt}] * 2,
    }[kind]


@pytest.mark.parametrize(
    "kind", ["copies of labeled completions", "labeled completions", "pairs", "conversations", "texts"]
)
def test_all_completions_of_a_prompt_are_on_the_same_side(tiny_model_dir: Path, tmp_path: Path, kind: str) -> None:
    """Each prompt has another length, and its two rows have different neighbors."""
    prompts = [_make_rows(kind, "a" * number) for number in range(1, 101)]
    rows = [*(first for first, _ in prompts), *(second for _, second in reversed(prompts))]
    (tmp_path / "a.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    section = DataConfig.model_validate({"train": str(tmp_path / "a.jsonl"), "eval_ratio": 0.2, "cache": False})
    found = estimate_dataset(
        section.train, section, TokenizerSource(str(tiny_model_dir), "tiny"), seed=0, where="data.train"
    )
    _, counts = np.unique(found.table.lengths, return_counts=True)
    assert counts.tolist() == [2] * 80


def test_rows_with_a_fixed_instruction_can_be_divided() -> None:
    """Otherwise all of them would be held out, or none."""
    prompts = np.where(ROWS < 500, 1, ROWS).astype(np.uint64)
    chosen = _select(_table(ROWS, DIGESTS, prompts), 0.1, seed=0)
    assert 80 < chosen.sum() < 120
    assert 20 < chosen[:500].sum() < 80


@pytest.mark.parametrize(
    ("ratio", "num_windows", "count"), [(0.01, 7, 70), (0.1, 5, 500), (0.1, 6, 500), (0.7, 3, 700), (1e-6, 3, 1)]
)
def test_the_first_window_has_the_rows_for_all_windows(ratio: float, num_windows: int, count: int) -> None:
    """But it keeps half of its rows for training."""
    assert _select(_table(ROWS, DIGESTS), ratio, seed=0, num_windows=num_windows).sum() == count


@pytest.mark.parametrize(("ratio", "count"), [(0.01, 10_000), (0.3, 12_000)])
def test_a_large_window_gives_at_most_10000_rows_for_the_other_windows(ratio: float, count: int) -> None:
    rows = np.arange(40_000)
    assert _select(_table(rows, rows.astype(np.uint64)), ratio, seed=0, num_windows=40).sum() == count


def test_later_windows_lose_exactly_the_rows_with_an_evaluation_prompt() -> None:
    """The later window has other completions for 200 prompts of the first, and 300 new prompts."""
    first = _table(ROWS[:500], DIGESTS[:500] + 1, DIGESTS[:500])
    later = _table(ROWS[:500], DIGESTS[300:800] + 2, DIGESTS[300:800])
    held_out = select_held_out(first, 0.1, seed=0, num_windows=2)
    expected = [*held_out.find(first)[300:], *[False] * 300]
    assert held_out.find(later).tolist() == expected
    assert any(expected)


def test_with_a_fixed_instruction_later_windows_lose_only_copies() -> None:
    prompts = np.ones(500, np.uint64)
    first = _table(ROWS[:500], DIGESTS[:500], prompts)
    held_out = select_held_out(first, 0.1, seed=0, num_windows=2)
    expected = [*held_out.find(first)[300:], *[False] * 300]
    assert held_out.find(_table(ROWS[:500], DIGESTS[300:800], prompts)).tolist() == expected
    assert any(expected)


def test_a_window_without_rows_has_no_evaluation_rows() -> None:
    empty = _table(ROWS[:0], DIGESTS[:0])
    assert not select_held_out(empty, 0.1, seed=0).find(_table(ROWS, DIGESTS)).any()
    assert select_held_out(_table(ROWS, DIGESTS), 0.1, seed=0).find(empty).tolist() == []


def _list_rows(config: TrainConfig, folder: Path) -> tuple[Rows, Rows]:
    """Returns file and index of the training rows of all windows, and of the held-out rows."""
    data = prepare_data(resolve(config), folder, folder / "scratch")
    reader = open_reader(config, data.dataset)
    later = range(1, len(data.dataset.windows))
    tables = [data.table, *(select_training_rows(config, *reader.read(number), data.held_out)[0] for number in later)]
    assert data.evaluation
    trained = {(row["file"], row["index"]) for table in tables for row in table.stored.to_pylist()}
    return trained, {(row["file"], row["index"]) for row in data.evaluation[0].stored.to_pylist()}


@pytest.mark.parametrize("window_bytes", [2**20, 3000])
def test_train_ratio_selects_nested_parts_and_keeps_the_held_out_rows(
    tiny_model_dir: Path, tmp_path: Path, window_bytes: int
) -> None:
    files = []
    for name, size in {"large": 200, "small": 40}.items():
        path = tmp_path / f"{name}.jsonl"
        path.write_text("".join(json.dumps({"prompt": f"{name} {n}", "response": "a"}) + "\n" for n in range(size)))
        files.append(str(path))
    training = {
        "model.path": str(tiny_model_dir),
        "data": {"train": files, "eval_ratio": 0.1, "sample": 0.9, "window_bytes": window_bytes},
        "run": {"dir": str(tmp_path / "run"), "seed": 3},
        "training.max_steps": 99,
    }
    variants = [{"data.train_ratio": 0.25}, {"data.train_ratio": 0.5}, {"run.seed": 4, "data.split_seed": 3}]
    full, held_out = _list_rows(load_config(TrainConfig, training), tmp_path)
    parts = [_list_rows(load_config(TrainConfig, training, overrides), tmp_path) for overrides in variants]
    quarter, half, reseeded = (rows for rows, _ in parts)
    assert quarter < half < full == reseeded
    assert all(rows == held_out for _, rows in parts)
    assert held_out.isdisjoint(full)
    for file in (0, 1):
        counts = [sum(row_file == file for row_file, _ in rows) for rows in (quarter, half, full)]
        assert counts[:2] == pytest.approx([counts[2] / 4, counts[2] / 2], abs=2)
    assert _list_rows(load_config(TrainConfig, training, {"run.seed": 4}), tmp_path)[1] != held_out


def test_the_selection_is_in_the_fingerprint(tiny_model_dir: Path) -> None:
    training = {"model.path": str(tiny_model_dir), "data.train": "rows.jsonl"}
    plain = compute_settings_fingerprint(load_config(TrainConfig, training))["data"]
    changed = load_config(TrainConfig, training, {"data.train_ratio": 0.5, "data.split_seed": 0})
    assert compute_settings_fingerprint(changed)["data"].items() - plain.items() == {
        ("train_ratio", 0.5),
        ("split_seed", 0),
    }
