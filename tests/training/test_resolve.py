"""What `auto` means for lengths, the learning rate and the schedule."""

from pathlib import Path

import pytest

from raylm.training.data.datasets import prepare_data
from raylm.training.resolve import resolve, resolve_lengths
from tests.data.support import chat, write_rows
from tests.support.tiny_model import build_tiny_model
from tests.trainer.support import make_attempt, make_config

AUTO = "data.max_seq_len=auto"


@pytest.fixture(scope="module")
def long_model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_tiny_model(tmp_path_factory.mktemp("long") / "model", max_position_embeddings=8192)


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
