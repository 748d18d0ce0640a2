"""Which rows a run keeps, and who can read them. No worker starts in these tests."""

import json
from collections.abc import Callable
from pathlib import Path

import pytest

from raylm.data.dataset import FileDataset
from raylm.data.duplicates.search import open_texts
from raylm.data.tokenization.source import TokenizerSource
from raylm.runs import kept_rows
from raylm.runs.kept_rows import TrainingRows, keep_rows, open_training_rows
from raylm.runs.run_dir import RunDir
from raylm.runs.storage import keep_history_stored, open_existing_run
from raylm.storage.paths import parse_path
from raylm.trainer.job import Resources
from raylm.training.attempt import begin_attempt, open_run
from raylm.training.data.datasets import prepare_data
from raylm.training.preflight import check_run
from tests.data.formats.test_parse import ROWS
from tests.data.support import chat, write_rows
from tests.support.auto import choose_for_cpus
from tests.trainer.support import make_config

Start = Callable[..., FileDataset]
TABLE = "q,a,email\n" + "".join(f"question {number},yes,user{number}@example.com\n" for number in range(8))
COLUMNS = "data.columns={prompt: q, completion: a}"


@pytest.fixture
def start(tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Start:
    """Starts a run in the folder `run`, and returns its dataset."""
    monkeypatch.chdir(tmp_path)
    Path("rows.csv").write_text(TABLE)

    def start(*overrides: str) -> FileDataset:
        resolved = check_run(make_config(tiny_model_dir, Path("run"), "data.max_seq_len=256", *overrides))
        with open_run(resolved) as run:
            data = prepare_data(resolved, run.dir.start, run.scratch, run=run.dir)
            begin_attempt(run, data, choose_for_cpus(run, data), Resources())
            with keep_history_stored(run.dir), keep_rows(run.dir, data.dataset):
                return data.dataset.base

    return start


def reopen(location: str = "run") -> TrainingRows:
    with open_existing_run(location) as run:
        config = run.read_settings()
        return open_training_rows(run, config, TokenizerSource(config.model.path, "tiny"), "data.train")


def read_texts(dataset: FileDataset, **options: object) -> list[object]:
    with open_texts(dataset, **options) as texts:
        return texts.read_rows()


@pytest.mark.parametrize(
    ("kinds", "settings"),
    [
        (("conversation", "text", "text2text", "tokens"), []),
        (("preference", "ranked", "scored"), ["objective=dpo"]),
        (("kto",), ["objective=kto"]),
    ],
)
def test_kept_rows_have_the_same_tokens_and_texts_in_every_format(
    start: Start, kinds: tuple[str, ...], settings: list[str]
) -> None:
    rows = [{**row, "id": "private"} for _, row, parsed in ROWS if parsed.kind in kinds]
    file = write_rows(Path("rows.jsonl"), ["", "not JSON", *rows])
    original = start("data.train=rows.jsonl", "on_bad_row=quarantine", "max_bad_ratio=1", *settings)
    raw_rows = list(original.read_raw_rows(0))[1:]
    texts = read_texts(original)
    file.unlink()
    trained = reopen()
    assert read_texts(trained.dataset, kept=trained.kept) == texts
    columns = ["index", "line", "digest", "input_ids", "loss_mask"]
    expected = original.tokenize((0, row) for row in raw_rows).select(columns)
    assert trained.dataset.tokenize((0, row) for row in trained.kept[0]).select(columns) == expected
    assert "private" not in str(trained.kept)


def test_only_the_owner_can_read_the_used_columns_of_the_latest_start(start: Start) -> None:
    start("data.train=rows.csv", COLUMNS, "max_rows=6")
    assert [json.loads(row.text) for row in reopen().kept[0]][5:] == [{"input": "question 5", "output": "yes"}]
    for setting, old, new in (("overwrite=true", "yes", "no"), ("resume=auto", "example.com", "example.org")):
        Path("rows.csv").write_text(Path("rows.csv").read_text().replace(old, new))
        start("data.train=rows.csv", COLUMNS, setting)
        (file,) = Path("run/datasets").glob("*/*")
        assert file.stat().st_mode & 0o777 == 0o600
        assert json.loads(reopen().kept[0][7].text) == {"input": "question 7", "output": "no"}


@pytest.mark.integration
def test_an_online_run_keeps_its_prompts(start: Start) -> None:
    Path("rewards.py").write_text("def first(completions, email): ...")
    rollout = "rollout={rewards: 'rewards.py:first', max_tokens: 8}"
    texts = read_texts(start("data.train=rows.csv", "columns.prompt=q", "objective=grpo", rollout))
    trained = reopen()
    assert read_texts(trained.dataset, kept=trained.kept) == texts
    assert "example.com" not in str(trained.kept[0])


def test_a_large_dataset_or_a_damaged_copy_is_read_from_its_files(
    start: Start, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(kept_rows, "MAX_KEPT_BYTES", 1000)
    for name, count in (("small/a", 2), ("small/b", 2), ("large", 50)):
        write_rows(Path(f"{name}.jsonl"), [chat(f"{name} {number}", "yes") for number in range(count)])
    texts = read_texts(start("data.train=[small,large.jsonl]", "data.sample=0.9"))
    trained = reopen()
    assert list(trained.kept) == [0, 1]
    assert read_texts(trained.dataset, kept=trained.kept) == texts
    (file,) = Path("run/datasets").glob("*/*")
    file.write_bytes(file.read_bytes()[:50])
    assert read_texts(reopen().dataset) == texts
    assert "can't be read, so the dataset's own files are used" in caplog.text


def test_a_run_goes_on_if_its_rows_cannot_be_kept(
    start: Start, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(kept_rows, "_name_copy", lambda *_: "config.yaml/rows")
    start("data.train=rows.csv", COLUMNS)
    assert "data.train.0: the run can't keep a copy of its rows" in caplog.text


@pytest.mark.integration
@pytest.mark.usefixtures("bucket")
def test_a_run_in_a_bucket_only_keeps_rows_from_that_bucket(start: Start) -> None:
    parse_path("s3://data/rows.csv").write_bytes(TABLE.encode())
    start("data.train=[rows.csv,s3://data/rows.csv]", COLUMNS, "output=s3://data/runs/one")
    assert list(reopen("s3://data/runs/one").kept) == [1]
    for path in ("s3://private/rows.csv", "s3://data/rows.csv?endpoint_override=other", "https://data/rows.csv"):
        assert not kept_rows._may_copy(path, RunDir(Path("run"), uri="s3://data/runs/one"))
