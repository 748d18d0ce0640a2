"""What `auto` means for lengths, the learning rate and the schedule."""

from pathlib import Path

import pytest

from raylm.data.lengths import fit_length
from raylm.errors import DataError
from raylm.training.data.datasets import prepare_data
from raylm.training.planning.estimate import plan_training
from raylm.training.resolve import resolve, resolve_data, resolve_lengths, resolve_with_tokenizer
from tests.data.support import chat, write_rows
from tests.support.tiny_model import build_tiny_model
from tests.trainer.support import make_attempt, make_config

AUTO = "data.max_seq_len=auto"


@pytest.fixture(scope="module")
def long_model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_tiny_model(tmp_path_factory.mktemp("long") / "model", max_position_embeddings=8192)


@pytest.fixture(scope="module")
def longer_model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_tiny_model(tmp_path_factory.mktemp("longer") / "model", max_position_embeddings=32_768)


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ("", 4096),
        ("data.max_seq_len=8000", 8000),
        ("model.path={short}", 256),
        ("model.path={short} model.rope.type=linear model.rope.factor=2", 512),
        ("objective.name=distill objective.teacher={short}", 256),
    ],
)
def test_the_default_length_fits_the_context(
    settings: str, expected: int, long_model: Path, tiny_model_dir: Path
) -> None:
    config = make_config(long_model, Path("run"), AUTO, *settings.format(short=tiny_model_dir).split())
    assert resolve_lengths(config).data.max_seq_len == expected


@pytest.mark.parametrize(
    ("setting", "full_chunks"),
    [(AUTO, [1024] * 2), ("data.max_seq_len=2048", [2048]), ("data.chunk_len=700", [700] * 3)],
)
def test_text_has_short_chunks_by_default_while_conversations_stay_whole(
    setting: str, full_chunks: list[int], long_model: Path, tmp_path: Path
) -> None:
    file = write_rows(tmp_path / "rows.jsonl", [chat("hello", "7" * 1500), {"text": "7" * 2500}])
    config = make_config(long_model, tmp_path, f"data.train={file}", AUTO, setting)
    conversation, *chunks, _ = prepare_data(resolve(config), tmp_path, tmp_path / "scratch").table.lengths.tolist()
    assert conversation > 1500
    assert chunks == full_chunks


def write_lengths(path: Path, lengths: list[int]) -> Path:
    """Writes short conversations, then some of these lengths, for 100 in all. Each digit is a token."""
    answers = ["7" * length for length in [1] * (100 - len(lengths)) + lengths]
    return write_rows(path, [chat(f"{path.stem} {number}", answer) for number, answer in enumerate(answers)])


@pytest.mark.parametrize(
    ("train", "validation", "expected", "num_skipped"),
    [
        ([4500] * 19, [], 5120, 0),
        ([6000], [], 6144, 0),
        ([20_000], [], 4096, 1),
        ([20_000] * 2, [], 20_480, 0),
        ([4500] * 19 + [40_000], [], 5120, 1),
        ([], [20_000], 20_480, 0),
    ],
)
def test_the_default_length_follows_the_rows_except_for_outliers(
    train: list[int], validation: list[int], expected: int, num_skipped: int, longer_model: Path, tmp_path: Path
) -> None:
    files = [
        f"data.{name}={write_lengths(tmp_path / f'{name}.jsonl', lengths)}"
        for name, lengths in (("train", train), ("eval", validation))
    ]
    config = make_config(longer_model, tmp_path / "run", AUTO, *files)
    resolved = resolve_with_tokenizer(resolve(config))
    assert resolved.config.data.max_seq_len == resolve_data(config)[0].data.max_seq_len == expected
    data = prepare_data(resolved, tmp_path, tmp_path / "scratch")
    assert (len(data.report.rejected), len(data.evaluation.lengths)) == (num_skipped, 100)


def test_a_pair_needs_room_for_its_longer_side_only(longer_model: Path, tmp_path: Path) -> None:
    file = write_rows(tmp_path / "rows.jsonl", [{"prompt": "q", "chosen": "7" * 3000, "rejected": "8" * 4500}] * 3)
    config = make_config(longer_model, tmp_path, AUTO, f"data.train={file}", "objective.name=dpo")
    assert resolve_data(config)[0].data.max_seq_len == 5120


def test_short_rows_and_documents_are_not_tokenized_for_the_length(long_model: Path, tmp_path: Path) -> None:
    file = write_rows(tmp_path / "rows.jsonl", [chat("hello", "7" * 3000), {"text": "7" * 20_000}])
    dataset = resolve(make_config(long_model, tmp_path, f"data.train={file}")).open_train()
    without_tokenizer = dataset.copy_with(model=None)
    assert fit_length(without_tokenizer, at_least=4096, context=8192, skips_outliers=False) == 4096


@pytest.mark.parametrize("choice", ["data.max_seq_len=256", "data.truncation=keep_start"])
def test_rows_beyond_the_context_stop_the_run_with_choices_that_work(
    choice: str, tiny_model_dir: Path, tmp_path: Path
) -> None:
    settings = [AUTO, f"data.train={write_lengths(tmp_path / 'rows.jsonl', [300] * 5)}"]
    resolved = resolve_with_tokenizer(resolve(make_config(tiny_model_dir, tmp_path, *settings)))
    message = "5 of 100 rows don't fit in 256 tokens.*model.rope.*keep_start.*max_seq_len=256"
    with pytest.raises(DataError, match=message):
        prepare_data(resolved, tmp_path, tmp_path / "scratch")
    with pytest.raises(DataError, match=message):
        plan_training(resolved)
    chosen = resolve(make_config(tiny_model_dir, tmp_path, *settings, choice))
    assert prepare_data(chosen, tmp_path, tmp_path / "scratch").report.used >= 95


def test_a_resumed_run_may_spell_out_the_default_length(long_model: Path) -> None:
    first = resolve_lengths(make_config(long_model, Path("run"), AUTO))
    resumed = make_attempt(first).keep_choices(make_config(long_model, Path("run"), "data.max_seq_len=4096"))
    assert resumed.data.chunk_len == 1024


@pytest.mark.parametrize(
    ("settings", "rate", "schedule"),
    [
        ("method=full", 5e-5, "cosine"),
        ("method=lora schedule=wsd", 1e-3, "wsd"),
        ("optimizer=adadelta method=lora", 1.0, "cosine"),
        ("objective=grpo rewards=FOLDER/rewards.py:rate", 5e-6, "constant"),
        ("learning_rate=0.3", 0.3, "cosine"),
    ],
)
def test_the_default_rate_and_schedule_suit_the_run(
    settings: str, rate: float, schedule: str, tiny_model_dir: Path, tmp_path: Path
) -> None:
    file = write_rows(tmp_path / "rows.jsonl", [chat("hello", "world")])
    (tmp_path / "rewards.py").write_text("def rate(completions, **columns): ...")
    overrides = settings.replace("FOLDER", str(tmp_path)).split()
    requested = make_config(tiny_model_dir, tmp_path, f"data.train={file}", "learning_rate=auto", *overrides)
    config = resolve(requested).config
    assert (config.optimizer.learning_rate, config.schedule.name) == (rate, schedule)
