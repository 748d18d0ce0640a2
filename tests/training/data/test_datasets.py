"""The data that a run prepares before its first step: held-out rows, evaluation sets, and rows for the reference."""

import json
import shutil
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from raylm.cli.entry import main
from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.console.progress import RunProgress
from raylm.data.batching.reader import StepReader
from raylm.data.copies.places import locate_caches
from raylm.data.streaming.piece_tokenizer import PieceTokenizer
from raylm.data.streaming.window_reader import WindowReader
from raylm.data.tokenization.table import gather_sequences
from raylm.errors import DataError
from raylm.runs.run_dir import HELD_OUT_FILE, REJECTED_EVAL_FILE, REJECTED_FILE, RunDir
from raylm.storage.cache import Cache
from raylm.training.data.datasets import (
    PreparedData,
    fingerprint_data,
    fingerprint_unordered_rows,
    make_reference_caches,
    prepare_data,
)
from raylm.training.data.steps import choose_steps, plan_order
from raylm.training.resolve import resolve
from tests.data.support import chat, make_texts, user, write_rows
from tests.serving.lora.support import build_adapter
from tests.support.conversations import PAIRS
from tests.support.tiny_model import CHATML, build_tiny_model
from tests.trainer.support import make_config


def prepare(config: TrainConfig, folder: Path) -> PreparedData:
    return prepare_data(resolve(config), folder, folder / "scratch")


def _evaluated(data: PreparedData, number: int = 0) -> list[tuple[int, ...]]:
    """Returns the sequences of a validation set."""
    assert data.evaluation
    rows = np.flatnonzero(data.evaluation.weights.sources == number)
    return [tuple(ids.tolist()) for ids in gather_sequences(data.evaluation, rows).input_ids]


def test_evaluation_data_are_kept_by_set(tiny_model_dir: Path, write_dataset: Any, tmp_path: Path) -> None:
    sets = [str(write_dataset(PAIRS[:9], "a.json")), str(write_dataset(PAIRS[9:12], "b.json"))]
    config = make_config(tiny_model_dir, tmp_path, f"data.eval={json.dumps(sets)}", f"data.train={sets[0]}")
    data = prepare(config, tmp_path)
    trained = {tuple(ids.tolist()) for ids in gather_sequences(data.table, np.arange(9)).input_ids}
    assert set(_evaluated(data)) == trained
    assert len(_evaluated(data, 1)) == 3


def test_evaluation_data_from_the_training_files_are_not_trained_on(
    tiny_model_dir: Path, write_dataset: Any, tmp_path: Path
) -> None:
    settings = [f"data.train={write_dataset(PAIRS[:9])}", "data.eval_ratio=0.3"]
    config = make_config(tiny_model_dir, tmp_path, *settings)
    first, again = (prepare(config, tmp_path) for _ in range(2))
    trained = {
        tuple(ids.tolist()) for ids in gather_sequences(first.table, np.arange(len(first.table.lengths))).input_ids
    }
    assert _evaluated(first) == _evaluated(again)
    assert 0 < first.report.for_evaluation == 9 - len(trained)
    assert not trained & set(_evaluated(first))


def test_a_pair_stays_together_and_is_read_once_for_its_reference(
    tiny_model_dir: Path, write_dataset: Any, tmp_path: Path
) -> None:
    """A run of two steps needs reference log-probabilities only for its own rows."""
    pairs = [
        {"prompt": question, "chosen": answer, "rejected": f"no {number}", "margin": number}
        for number, (question, answer) in enumerate(PAIRS)
    ]
    settings = [f"data.train=[{{path: {write_dataset(pairs)}, format: preference}}]", "objective.name=dpo"]
    config = make_config(tiny_model_dir, tmp_path, *settings, "training.max_steps=2")
    store = prepare(config, tmp_path).table
    plan = plan_order(choose_steps(config, store), store)
    found: dict[int, float] = {}
    for batch in StepReader(store, plan).iter_steps():
        pairs_of_batch = gather_sequences(store, batch.rows)
        assert (
            len(pairs_of_batch.input_ids)
            == 2 * len(pairs_of_batch.digests)
            == 2 * len(pairs_of_batch.margins_or_labels)
        )
        assert len(pairs_of_batch.digests) == 16
        found |= dict(zip(pairs_of_batch.digests.tolist(), pairs_of_batch.margins_or_labels.tolist(), strict=True))
    assert len(found) == 32
    trained = plan.list_examples(store, epoch=0)[:32]
    assert {int(value) for value in found.values()} == set(store.rows[trained].tolist())
    known = np.array(sorted(found)[:3], np.uint64)
    batches = StepReader(store, plan).iter_missing_rows(known, num_tokens=256)
    assert sorted(digest for batch in batches for digest in store.digests[batch.rows].tolist()) == sorted(found)[3:]

    own, shared = make_reference_caches(config, RunDir(tmp_path), [f"{tmp_path}/cache"])
    assert own.key == shared.key
    other = build_tiny_model(tmp_path / "other", initializer_range=0.2)
    assert make_reference_caches(make_config(other, tmp_path, *settings), RunDir(tmp_path), [None])[0].key != own.key


def test_too_many_bad_rows_in_the_first_window_fail_before_others_are_read(
    tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rows = [{"prompt": f"q{number}", "completion": "a" * (80 if number % 2 else 1)} for number in range(400)]
    settings = [f"data.train={write_rows(tmp_path / 'rows.jsonl', rows)}", "data.window_bytes=10000"]
    monkeypatch.setattr(WindowReader, "read_all", lambda *_, **__: pytest.fail("the other windows were read"))
    with pytest.raises(DataError, match=r"of 1?\d\d rows are rejected \(too_long"):
        prepare(make_config(tiny_model_dir, tmp_path, *settings), tmp_path)


def test_stored_counts_are_used_only_for_the_same_data(tiny_model_dir: Path, tmp_path: Path) -> None:
    def count_steps(num_rows: int, weight: float) -> tuple[int, ...]:
        file = write_rows(tmp_path / "rows.jsonl", make_texts(range(num_rows)))
        settings = [f"data.train=[{{path: {file}, weight: {weight}}}]", "data.window_bytes=1000", "data.shuffle=false"]
        settings += ["training.global_batch_size=1", "training.resume=auto"]
        resolved = resolve(make_config(tiny_model_dir, tmp_path, *settings))
        return prepare_data(resolved, tmp_path, tmp_path / "scratch", run=RunDir(tmp_path)).order.steps_per_epoch

    assert count_steps(120, 1) == (120, 120)
    assert count_steps(160, 1) == (160, 160)
    assert count_steps(160, 1.5) == (240, 240)


def test_a_default_run_reads_one_window_and_shows_its_progress(
    tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = write_rows(tmp_path / "rows.jsonl", make_texts(range(1500)))
    settings = [f"model.path={tiny_model_dir}", f"data={file}", f"output={tmp_path}", "window_bytes=9000"]
    monkeypatch.setattr("raylm.data.streaming.progress.INTERVAL_S", 0)
    progress = RunProgress(tmp_path)
    data = prepare(load_config(TrainConfig, {}, settings), tmp_path)
    assert data.report.rows < 200
    assert (data.order.has_open_end, data.order.global_batch_size, data.order.steps_per_epoch[0]) == (True, 20, 75)
    shown = progress.read_lines()
    assert shown.lines[0].label == f"tokenizing {data.report.rows}/{data.report.rows} rows"
    assert shown.lines[0].done_ratio == 1
    assert shown.interval_s < 30


def test_nothing_is_tokenized_again_after_data_stats(
    tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = [f"model.path={tiny_model_dir}", f"output={tmp_path}", "window_bytes=9000", f"cache={tmp_path}/cache"]
    for name, count in (("train", 1500), ("eval", 500)):
        settings.append(f"data.{name}={write_rows(tmp_path / f'{name}.jsonl', make_texts(range(count)))}")
    assert main(["data", "stats", *settings]) == 0
    monkeypatch.setattr(PieceTokenizer, "tokenize", lambda *_, **__: pytest.fail("a piece wasn't cached"))
    assert main(["data", "stats", *settings]) == 0
    data = prepare(load_config(TrainConfig, {}, settings), tmp_path)
    assert sum(report.used for _, report in WindowReader(data.dataset, "test").read_all()) == 1500


@pytest.mark.parametrize(("bad_row", "count"), [({"messages": []}, 1), ({"prompt": "q", "completion": "a" * 70}, 2)])
def test_a_small_dataset_in_a_large_mix_is_checked_in_full_before_training(
    tiny_model_dir: Path, tmp_path: Path, bad_row: dict[str, Any], count: int
) -> None:
    large = write_rows(tmp_path / "large.jsonl", make_texts(range(1500)))
    own = write_rows(tmp_path / "own.jsonl", [*make_texts(range(4)), *[bad_row] * count])
    with pytest.raises(DataError) as caught:
        prepare(make_config(tiny_model_dir, tmp_path, f"data.train=[{large}, {own}]", "window_bytes=9000"), tmp_path)
    assert "own.jsonl" in caught.value.where


CONVERSATION = chat("a", "b", "c", "d")
TEMPLATE = "{{ greeting }}{{ strftime_now('%Y') }}" + CHATML


@pytest.mark.parametrize(
    ("row", "setting", "expected"),
    [
        (
            CONVERSATION,
            "data.loss_on=last_assistant",
            "b<|im_end|>\n<|im_start|>user\nc<|im_end|>\n<|im_start|>assistant\n[d",
        ),
        (CONVERSATION, "data.system=Brief", "system\nBrief"),
        (CONVERSATION, "data.date=1999-01-02", "1999"),
        (CONVERSATION, "data.chat_template_kwargs={greeting: Ahoy}", "Ahoy"),
        (chat("a", "b"), "data.template='Q: {input_text} A:'", "Q: a A:["),
        ({"messages": [user("a"), {"role": "oracle", "content": "b"}]}, "data.role_map={oracle: assistant}", "[b"),
        ({"x": "a", "y": "b"}, "data.columns={prompt: x, completion: y}", "[b"),
        (chat("a", "b" + "9" * 99), "data.truncation=keep_start", "[b9"),
    ],
)
def test_a_setting_shapes_training_and_validation_rows_despite_the_cache(
    row: dict[str, Any], setting: str, expected: str, tokenizer: Any, tiny_model_dir: Path, tmp_path: Path
) -> None:
    """A bracket marks the first token that's trained on."""
    model = shutil.copytree(tiny_model_dir, tmp_path / "model")
    (model / "chat_template.jinja").write_text(TEMPLATE)
    file = write_rows(tmp_path / "rows.jsonl", [row])
    settings = [f"data.train={file}", f"data.eval={file}", f"data.cache={tmp_path}/cache"]
    with suppress(DataError):
        prepare(make_config(model, tmp_path, *settings), tmp_path)
    data = prepare(make_config(model, tmp_path, *settings, setting), tmp_path)
    assert list(tmp_path.glob("cache/tokens/[!.]*"))
    for table in (data.table, data.evaluation):
        sequences = gather_sequences(table, np.arange(1))
        parts = np.split(sequences.input_ids[0], [sequences.loss_masks[0].argmax()])
        assert expected in "[".join(tokenizer.decode(part.tolist()) for part in parts)


@pytest.mark.parametrize("setting", ["data.sample=0.5", "data.train_ratio=0.5"])
def test_only_the_split_seed_picks_the_rows(setting: str, tiny_model_dir: Path, tmp_path: Path) -> None:
    def pick(seed: str) -> set[int]:
        config = make_config(tiny_model_dir, tmp_path, f"data.train={file}", setting, seed)
        return set(prepare(config, tmp_path).table.stored["index"].to_pylist())

    file = write_rows(tmp_path / "rows.jsonl", make_texts(range(100)))
    rows = pick("run.seed=0")
    assert 30 < len(rows) < 70
    assert pick("run.seed=1") == rows != pick("data.split_seed=1")


def test_steps_take_the_first_rows_in_file_order_or_shuffled_by_the_runs_seed(
    tiny_model_dir: Path, tmp_path: Path
) -> None:
    def read_step(setting: str) -> list[int]:
        data = prepare(make_config(tiny_model_dir, tmp_path, f"data.train={file}", "max_rows=32", setting), tmp_path)
        assert (data.order.num_steps, data.tokens_per_step) == (4, 16 * data.table.lengths[0])
        return StepReader(data.table, data.order).get_step(0).rows.tolist()

    file = write_rows(tmp_path / "rows.jsonl", make_texts(range(100)))
    assert read_step("data.shuffle=false") == list(range(16))
    assert read_step("run.seed=1") != read_step("run.seed=2")


@pytest.mark.parametrize(
    ("key", "options", "record"),
    [
        ("train", [], REJECTED_FILE),
        ("train", ["window_bytes=256", "shuffle=false"], REJECTED_FILE),
        ("eval", [], REJECTED_EVAL_FILE),
    ],
)
def test_bad_rows_are_set_aside_only_as_far_as_allowed(
    key: str, options: list[str], record: str, tiny_model_dir: Path, tmp_path: Path
) -> None:
    good = write_rows(tmp_path / "good.jsonl", make_texts(range(4)))
    mixed = write_rows(tmp_path / "mixed.jsonl", [*make_texts(range(20)), *["{"] * 10])
    settings = [f"data.train={good}", f"data.{key}={mixed}", "on_bad_row=quarantine", "max_bad_ratio=0.4", *options]
    prepare(make_config(tiny_model_dir, tmp_path, *settings), tmp_path)
    assert len((tmp_path / record).read_text().splitlines()) == 10
    for stricter in ("on_bad_row=error", "max_bad_ratio=0.3"):
        with pytest.raises(DataError):
            prepare(make_config(tiny_model_dir, tmp_path, *settings, stricter), tmp_path)


@pytest.mark.parametrize("key", ["train", "eval"])
def test_rows_for_another_objective_are_refused(key: str, tiny_model_dir: Path, tmp_path: Path) -> None:
    pairs = write_rows(tmp_path / "pairs.jsonl", [{"prompt": "a", "chosen": "b", "rejected": "c"}])
    texts = write_rows(tmp_path / "texts.jsonl", make_texts(range(4)))
    config = make_config(tiny_model_dir, tmp_path, "objective.name=dpo", f"data.train={pairs}", f"data.{key}={texts}")
    with pytest.raises(DataError) as caught:
        prepare(config, tmp_path)
    assert caught.value.where.startswith(str(texts))


def test_held_out_rows_are_saved_and_left_out_of_every_counted_window(tiny_model_dir: Path, tmp_path: Path) -> None:
    file = write_rows(tmp_path / "rows.jsonl", make_texts(range(100)))
    settings = [f"data.train={file}", "eval_ratio=0.4", "window_bytes=1300", "shuffle=false", "global_batch_size=1"]
    data = prepare(make_config(tiny_model_dir, tmp_path, *settings), tmp_path)
    num_held_out = len(_evaluated(data))
    assert 10 < num_held_out == len((tmp_path / HELD_OUT_FILE).read_text().splitlines())
    assert data.order.steps_per_epoch[0] == 100 - data.report.for_evaluation <= 100 - num_held_out
    assert data.needs_feeder


@pytest.mark.parametrize("objective", ["grpo", "sft"])
def test_prompts_leave_room_for_their_completions(objective: str, tiny_model_dir: Path, tmp_path: Path) -> None:
    (tmp_path / "rewards.py").write_text("def rate(completions, **columns): ...")
    file = write_rows(tmp_path / "rows.jsonl", [*[chat("a", "b")] * 9, chat("9" * 25, "b")])
    settings = [f"data.train={file}", f"data.eval={file}", f"rollout.rewards={tmp_path}/rewards.py:rate"]
    for max_tokens, num_prompts in ((8, 10), (32, 9)):
        config = make_config(
            tiny_model_dir, tmp_path, *settings, f"objective.name={objective}", f"rollout.max_tokens={max_tokens}"
        )
        data = prepare(config, tmp_path)
        assert len(data.prompts.lengths) == num_prompts
        assert len(data.table.lengths) == (num_prompts if objective == "grpo" else 10)


def test_the_reference_cache_follows_its_setting_and_the_models_numerics(tiny_model_dir: Path, tmp_path: Path) -> None:
    def make(*settings: str, files: tuple[str, ...] = ("/a.csv",)) -> tuple[Cache, ...]:
        config = make_config(tiny_model_dir, tmp_path, "objective.name=dpo", *settings)
        return make_reference_caches(config, RunDir(tmp_path), locate_caches(files, config.data.cache, "s3://runs"))

    assert make(f"cache={tmp_path}/mine")[1].root == f"{tmp_path}/mine"
    assert make("cache=true", files=("s3://runs/a.csv",))[1].root == "s3://runs/.raylm-cache"
    assert len(make("cache=true", files=("s3://runs/a.csv", "/b.csv"))) == 1
    assert len(make("data.cache=false")) == 1
    assert make("objective.name=sft") == ()
    assert len({make(setting)[0].key for setting in ("method=full", "method=qlora", "model.attention=sdpa")}) == 3
    adapters = [build_adapter(tmp_path / str(seed), tiny_model_dir, seed=seed) for seed in (1, 2)]
    assert len({make("method=lora", f"lora.adapter={adapter}")[0].key for adapter in adapters}) == 2


def test_train_ratio_must_leave_rows_to_train_on(tiny_model_dir: Path, tmp_path: Path) -> None:
    file = write_rows(tmp_path / "rows.jsonl", make_texts(range(1)))
    with pytest.raises(DataError) as caught:
        prepare(make_config(tiny_model_dir, tmp_path, f"data.train={file}", "data.train_ratio=0.0001"), tmp_path)
    assert caught.value.where == "data.train_ratio"


def test_the_fingerprints_tell_reordered_rows_from_changed_ones(tiny_model_dir: Path, tmp_path: Path) -> None:
    ordered = []
    unordered = []
    for numbers in ([1, 2], [2, 1], [1, 3]):
        file = write_rows(tmp_path / "rows.jsonl", make_texts(numbers))
        data = prepare(make_config(tiny_model_dir, tmp_path, f"data.train={file}"), tmp_path)
        ordered.append(fingerprint_data(data.dataset, data.table))
        unordered.append(fingerprint_unordered_rows(data.dataset, data.table))
    assert ordered[0] not in ordered[1:]
    assert unordered[0] == unordered[1] != unordered[2]
