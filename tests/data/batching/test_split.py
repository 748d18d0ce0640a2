import hashlib
import json
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from PIL import Image

from raylm.config.data import DataConfig
from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.data.batching.split import select_held_out
from raylm.data.inspection.estimate import estimate_dataset
from raylm.data.streaming.window_reader import tokenize_all
from raylm.data.tokenization.table import SourceWeights, TokenTable
from raylm.training.data.datasets import open_reader, prepare_data, select_training_rows
from raylm.training.resolve import resolve
from tests.data.support import bot, chat, open_train, user, write_rows

pytestmark = pytest.mark.integration

HASHES = np.random.default_rng(1).integers(2**64, size=1000, dtype=np.uint64)
ROWS = np.arange(1000)
Rows = set[tuple[int, int]]


def _table(whole: np.ndarray, prompts: np.ndarray | None = None, sources: np.ndarray | None = None) -> TokenTable:
    zeros = np.zeros(len(whole), np.int32)
    weights = SourceWeights(zeros if sources is None else sources, np.ones(2))
    prompts = whole if prompts is None else prompts
    prefixes = [list(dict.fromkeys(pair)) for pair in zip(prompts.tolist(), whole.tolist(), strict=True)]
    stored = pa.table({"prefixes": pa.array(prefixes, pa.list_(pa.uint64()))})
    return TokenTable(zeros, zeros, ROWS[: len(whole)], whole, prompts, weights, stored)


def _select(table: TokenTable, ratio: float) -> np.ndarray:
    return select_held_out(table, ratio)[0].find(table)


@pytest.mark.parametrize(("ratio", "count"), [(1e-9, 1), (1 - 1e-9, 999)])
def test_an_empty_side_gets_the_same_row_for_any_windows(ratio: float, count: int) -> None:
    expected = _select(_table(HASHES), ratio)
    assert expected.sum() == count
    held_out, evaluated = select_held_out(_table(HASHES[:0]), ratio, map(_table, np.split(HASHES, 10)))
    assert np.array_equal(held_out.find(_table(HASHES)), expected)
    assert set() < set(evaluated.prompts) <= set(HASHES[expected])


def test_later_windows_stay_unread_if_the_first_has_both_sides() -> None:
    later = iter([_table(HASHES[500:])])
    select_held_out(_table(HASHES[:500]), 0.1, later)
    assert len(list(later)) == 1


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
    found = estimate_dataset(open_train(section, tiny_model_dir))
    _, counts = np.unique(found.table.lengths, return_counts=True)
    hashes = [hashlib.blake2b(b"a" * number, digest_size=8).digest() for number in range(1, 101)]
    assert counts.tolist() == [2] * sum(int.from_bytes(value, "little") >= 0.2 * 2**64 for value in hashes)


@pytest.mark.parametrize(
    ("num_repeats", "is_own_dataset", "is_divided"),
    [(101, False, True), (100, False, False), (16, True, True)],
)
def test_rows_with_a_fixed_instruction_are_divided(num_repeats: int, is_own_dataset: bool, is_divided: bool) -> None:
    is_repeat = num_repeats > ROWS
    table = _table(HASHES, np.where(is_repeat, 1, HASHES), (is_repeat & is_own_dataset).astype(np.int32))
    is_low = HASHES < 0.1 * 2**64
    assert np.array_equal(_select(table, 0.1), is_low if is_divided else is_low | is_repeat)


def _configure(model: Path, train: object, **data: object) -> TrainConfig:
    train = str(train) if isinstance(train, Path) else train
    settings = {"model.path": str(model), "training.max_steps": 2, "data": {"train": train, "eval_ratio": 0.2, **data}}
    return load_config(TrainConfig, settings)


@pytest.mark.parametrize("kind", ["conversations", "fixed instruction", "texts", "tokens"])
def test_the_same_rows_are_held_out_in_every_run(
    tiny_model_dir: Path, vision_model_dir: Path, tmp_path: Path, kind: str
) -> None:
    """The vision model has another tokenizer and chat template."""
    make_row = {
        "conversations": lambda number: chat(f"question {number}", "answer " * 20),
        "fixed instruction": lambda number: chat("Write.", f"{number} " * 50),
        "texts": lambda number: {"text": f"text {number} " * 20},
        "tokens": lambda number: {"input_ids": [5 + number] * 150},
    }[kind]
    file = write_rows(tmp_path / "a.jsonl", map(make_row, range(100)))
    trained, evaluated = _list_rows(_configure(tiny_model_dir, file), tmp_path)
    assert 10 <= len(evaluated) == 100 - len(trained) <= 30
    for overrides in (
        {"run.seed": 7, "data.split_seed": 8, "data.window_bytes": 4000},
        {"model.path": str(vision_model_dir), "data.system": "Be brief."},
        {"data.max_seq_len": 64, "data.truncation": "keep_start"},
    ):
        assert _list_rows(load_config(TrainConfig, _configure(tiny_model_dir, file), overrides), tmp_path)[0] == trained
    write_rows(file, map(make_row, range(130)))
    assert {row for row in _list_rows(_configure(tiny_model_dir, file), tmp_path)[1] if row[1] < 100} == evaluated


@pytest.mark.parametrize(
    ("opening", "num_chats", "objective"),
    [
        ([], 50, "sft"),
        ([], 50, "dpo"),
        ([], 4, "sft"),
        ([{"role": "system", "content": "Help."}, bot("Welcome!")], 50, "sft"),
        ([user("Hi"), bot("Hello!")], 50, "sft"),
    ],
)
def test_all_rows_of_a_conversation_are_on_the_same_side(
    tiny_model_dir: Path, tmp_path: Path, opening: list[dict[str, Any]], num_chats: int, objective: str
) -> None:
    """A chat log has a row for each request, with the history so far."""
    rows = []
    for number in range(num_chats):
        messages = opening
        for turn in range(4):
            messages = [*messages, user(f"{number} {turn}"), bot("yes")]
            pair = {"prompt": messages[:-1], "chosen": messages[-1:], "rejected": [bot("no")]}
            rows.append(pair if objective == "dpo" else {"messages": messages})
    config = _configure(tiny_model_dir, write_rows(tmp_path / "a.jsonl", rows))
    trained, evaluated = _list_rows(load_config(TrainConfig, config, {"objective.name": objective}), tmp_path)
    assert {index // 4 for _, index in trained}.isdisjoint(index // 4 for _, index in evaluated)
    assert 0.05 < len(evaluated) / len(rows) <= 0.5


@pytest.mark.parametrize("layout", ["response", "completion", "text", "system"])
def test_transcripts_and_changing_system_prompts_do_not_split_a_conversation(
    tiny_model_dir: Path, tmp_path: Path, layout: str
) -> None:
    rows = []
    for number in range(50):
        for count in (1, 2):
            prompt = " yes".join([f"\n\nHuman: {number}\n\nAssistant:"] * count)
            layouts = {
                "text": {"text": f"{prompt} yes"},
                "system": {"system": f"{number}:{count}", "messages": [user(str(number)), bot("yes")] * count},
            }
            rows.append(layouts.get(layout, {"prompt": prompt, layout: " yes"}))
    _, evaluated = _list_rows(_configure(tiny_model_dir, write_rows(tmp_path / "a.jsonl", rows)), tmp_path)
    assert evaluated
    assert evaluated == {(0, index ^ 1) for _, index in evaluated}


def test_an_image_in_a_later_turn_does_not_move_a_conversation(vision_model_dir: Path, tmp_path: Path) -> None:
    Image.new("RGB", (8, 8)).save(tmp_path / "a.bmp")
    turns = [[user(f"<image>{number}"), bot("yes")] for number in range(20)]
    rows = [{"messages": turn * count, "images": ["a.bmp"] * count} for turn in turns for count in (1, 2)]
    _, evaluated = _list_rows(_configure(vision_model_dir, write_rows(tmp_path / "a.jsonl", rows)), tmp_path)
    assert evaluated == {(0, index ^ 1) for _, index in evaluated}


def test_repeated_prompts_cost_no_more_rows_with_more_windows(tiny_model_dir: Path, tmp_path: Path) -> None:
    file = write_rows(tmp_path / "a.jsonl", [{"input": f"question {n % 500}", "output": str(n)} for n in range(8000)])
    sizes = [file.stat().st_size // count + 1 for count in (1, 8)]
    one, eight = (
        _list_rows(_configure(tiny_model_dir, file, eval_ratio=0.01, window_bytes=size), tmp_path)[0] for size in sizes
    )
    assert one == eight
    assert 8000 - len(one) == pytest.approx(80, abs=48)


@pytest.mark.parametrize("shuffle", [True, False])
def test_a_small_dataset_s_fixed_instruction_is_found_with_any_windows(
    tiny_model_dir: Path, tmp_path: Path, shuffle: bool
) -> None:
    """The first window has one of its rows, or none."""
    large = write_rows(tmp_path / "a.jsonl", [chat(f"question {number}", "yes") for number in range(300)])
    small = write_rows(tmp_path / "b.jsonl", [chat("Write a sad story.", str(number)) for number in range(20)])
    train = [str(large), str(small)]
    trained, _ = _list_rows(_configure(tiny_model_dir, train), tmp_path)
    assert 10 < sum(file for file, _ in trained) < 20
    assert _list_rows(_configure(tiny_model_dir, train, window_bytes=1500, shuffle=shuffle), tmp_path)[0] == trained


def test_an_image_is_part_of_the_prompt(vision_model_dir: Path, tmp_path: Path) -> None:
    """Rows n and n + 30 show the same picture, from different files."""
    for number in range(60):
        Image.new("RGB", (8, 8), (number % 30, 0, 0)).save(tmp_path / f"{number}.bmp")
    rows = [{**chat("<image>What?", str(number)), "images": [f"{number}.bmp"]} for number in range(60)]
    _, evaluated = _list_rows(_configure(vision_model_dir, write_rows(tmp_path / "a.jsonl", rows)), tmp_path)
    assert 2 < len(evaluated) < 30
    assert evaluated == {(0, (index + 30) % 60) for _, index in evaluated}


@pytest.mark.parametrize("has_images", [False, True])
def test_the_stored_rows_are_text_that_gives_the_evaluated_tokens(
    tiny_model_dir: Path, vision_model_dir: Path, tmp_path: Path, has_images: bool
) -> None:
    rows = []
    for n in range(8):
        rows += [
            {"text": f"text {n}"},
            {"prompt": f"start {n}", "completion": " end"},
            {"type": "text2text", "input": f"bare {n}", "output": " end"},
            {"prompt": f"<|im_start|>user\n{n}<|im_end|>\n<|im_start|>assistant\n", "response": "rendered"},
            {"instruction": f"do {n}", "output": "done", "system": "Obey."},
            {"messages": [user(f"é {n}"), bot("skipped", weight=0), user("again"), {"role": "bot", "content": "yes"}]},
        ]
    if has_images:
        rows = [{**chat(f"a <image> {n}", "red"), "images": ["a.png"]} for n in range(8)]
    mixed = write_rows(tmp_path / "in" / "a.jsonl", rows)
    Image.new("RGB", (8, 8)).save(tmp_path / "in" / "a.png")
    table_file = tmp_path / "in" / "b.parquet"
    pq.write_table(pa.table({"q": list("abcdefgh"), "a": list("12345678")}), table_file)
    train = [str(mixed), {"path": str(table_file), "columns": {"question": "q", "answer": "a"}}]
    model = vision_model_dir if has_images else tiny_model_dir
    resolved = resolve(_configure(model, train, eval_ratio=0.7, role_map={"bot": "assistant"}))
    evaluation = prepare_data(resolved, tmp_path, tmp_path).evaluation
    assert evaluation
    assert "input_ids" not in (tmp_path / "held-out.jsonl").read_text()
    section = _configure(model, tmp_path / "held-out.jsonl").data
    stored, _ = tokenize_all(open_train(section, resolved.tokenizer))
    columns = ["input_ids", "loss_mask", "images"]
    assert stored.stored.select(columns).to_pylist() == evaluation.stored.select(columns).to_pylist()


def test_a_single_prompt_is_not_split(tiny_model_dir: Path, tmp_path: Path) -> None:
    config = _configure(tiny_model_dir, write_rows(tmp_path / "a.jsonl", [chat("a", "b")] * 3))
    data = prepare_data(resolve(config), tmp_path, tmp_path)
    assert (len(data.table.rows), data.evaluation) == (3, None)


def _list_rows(config: TrainConfig, folder: Path) -> tuple[Rows, Rows]:
    """Returns file and index of the training rows of all windows, and of the held-out rows."""
    data = prepare_data(resolve(config), folder, folder / "scratch")
    reader = open_reader(config, data.dataset)
    later = range(1, len(data.dataset.windows))
    tables = [data.table, *(select_training_rows(config, *reader.read(number), data.held_out)[0] for number in later)]
    assert data.evaluation
    trained = {(row["file"], row["index"]) for table in tables for row in table.stored.to_pylist()}
    return trained, {(row["file"], row["index"]) for row in data.evaluation.stored.to_pylist()}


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
        "run": {"output": str(tmp_path / "run"), "seed": 3},
        "training.max_steps": 99,
    }
    variants = [{"data.train_ratio": 0.25}, {"data.train_ratio": 0.5}, {"run.seed": 4}]
    full, held_out = _list_rows(load_config(TrainConfig, training), tmp_path)
    parts = [_list_rows(load_config(TrainConfig, training, overrides), tmp_path) for overrides in variants]
    quarter, half, reseeded = (rows for rows, _ in parts)
    assert quarter < half < full == reseeded
    assert all(rows == held_out for _, rows in parts)
    assert held_out.isdisjoint(full)
    for file in (0, 1):
        counts = [sum(row_file == file for row_file, _ in rows) for rows in (quarter, half, full)]
        assert counts[:2] == pytest.approx([counts[2] / 4, counts[2] / 2], abs=2)
    assert _list_rows(load_config(TrainConfig, training, {"data.split_seed": 4}), tmp_path)[1] != held_out
