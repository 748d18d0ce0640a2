"""Text files are documents, unless they hold prompts or have `format: lines`."""

import gzip
import io
import json
import random
import re
from pathlib import Path

import pytest

from raylm.config.data import DataConfig
from raylm.config.evaluation import EvaluateConfig
from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.data.detection.resolve import list_files
from raylm.data.duplicates.search import DuplicateSearch, open_texts
from raylm.data.duplicates.texts import ComparedRow, RowText
from raylm.data.files.documents import cut_blocks, hash_blocks
from raylm.data.files.readers import read_rows
from raylm.data.inspection.convert import convert_dataset, format_prompt_rows
from raylm.data.inspection.estimate import estimate_dataset
from raylm.data.inspection.preview import preview_rows
from raylm.data.prompts import NO_REWARDS
from raylm.data.tokenization.raw_tables import build_raw_table
from raylm.data.tokenization.source import TokenizerSource
from raylm.errors import DataError
from raylm.evaluation.overlap.training_rows import convert_rows, search_training_rows
from raylm.evaluation.questions.jobs import read_dataset_jobs
from raylm.runs.resolve import resolve_model
from raylm.runs.run_dir import HELD_OUT_FILE
from raylm.training.data.datasets import prepare_data
from raylm.training.resolve import resolve
from tests.data.remote_support import read, values_of
from tests.data.support import open_train, write_rows
from tests.support.in_process import train
from tests.trainer.support import make_config

DIALOGUE = "".join(f"User: When does shop {number} open?\nChatbot: At nine.\n\n" for number in range(60))
LAYOUTS = {
    "dialogue.txt": DIALOGUE * 4,
    "book.txt": "The ferry left before the fog had lifted, and nobody on the\npier knew why.\n" * 9,
    "code.txt": "def double(x):\n    return 2 * x\n" * 20,
    "tides.md": "# Tides\n\nHigh water is at noon.\n",
}

SHORT_SEQUENCES = ("data.truncation=keep_start", "max_seq_len=32")
"""A row counts as trained even if its later blocks were cut off."""


def make_page(number: int, num_chars: int) -> str:
    return "".join(f"Shop {number} has item {item}.\n" for item in range(num_chars))[:num_chars].strip()


def write_pages(folder: Path, pages: list[str]) -> tuple[str, str]:
    """Writes the pages as `text` rows and as files from a Windows editor, and returns both paths."""
    for number, page in enumerate(pages):
        (folder / f"page{number}.txt").write_text(page + "\n", "utf-8-sig", newline="\r\n")
    return str(write_rows(folder / "pages.jsonl", [{"text": page} for page in pages])), str(folder / "page*.txt")


@pytest.fixture
def source(tiny_model_dir: Path) -> TokenizerSource:
    return TokenizerSource(str(tiny_model_dir), "tiny")


def read_trained(source: TokenizerSource, path: Path, **settings: str) -> list[str]:
    rows = list(preview_rows(open_train(DataConfig(train={"path": str(path), **settings}), source), count=100))
    assert all(has_loss for row in rows for _, _, has_loss in row.tokens[1:])
    assert not any(row.omitted for row in rows)
    return ["".join(text for _, text, _ in row.tokens).replace("<|im_end|>", "$") for row in rows]


@pytest.mark.parametrize("name", LAYOUTS)
def test_a_document_is_trained_as_written_and_ends_once(source: TokenizerSource, tmp_path: Path, name: str) -> None:
    file = tmp_path / f"{name}.gz"
    file.write_bytes(gzip.compress(LAYOUTS[name].replace("\n", "\r\n").encode("utf-8-sig")))
    blocks = read_trained(source, file)
    assert "".join(blocks) == LAYOUTS[name] + "$"
    convert_dataset(DataConfig(train=str(file)), tmp_path / "a.jsonl")  # held-out rows are saved the same way
    assert read_trained(source, tmp_path / "a.jsonl") == blocks


def test_lines_are_examples_on_request_and_prompts_always(source: TokenizerSource, tmp_path: Path) -> None:
    file = tmp_path / "a.txt"
    file.write_text("one\n\n two\n")
    assert read_trained(source, file, format="lines") == ["one$", "two$"]
    (job,) = read_dataset_jobs(EvaluateConfig(model=source.folder, data=str(file), rewards="builtins:len"))
    assert [row.prompts[0] for row in job.rows] == [[{"role": "user", "content": text}] for text in ("one", "two")]
    held_out = tmp_path / "held_out.jsonl"
    held_out.write_text(
        format_prompt_rows(build_raw_table(0, [row.raw for row in job.source_rows]), job.files, NO_REWARDS)
    )
    (saved,) = read_dataset_jobs(EvaluateConfig(model=source.folder, data=str(held_out), rewards="builtins:len"))
    assert [row.prompts for row in saved.rows] == [row.prompts for row in job.rows]


@pytest.mark.parametrize(
    ("text", "sizes"),
    [
        ("a\n\n" * 2730 + "aa\n", [8193]),
        ("a" * 5000 + "\n \n" + "a\n" * 3000, [5003, 6000]),
        ("a" * 5000 + "\n" + "a" * 6000, [5001, 6000]),
        ("a" * 12_000, [8192, 3808]),
        ("Title\n\n" + "a" * 12_000, [8192, 3815]),
        ("a" * 8190 + "\n\nThe end", [6151, 2048]),
    ],
    ids=["whole", "blank line", "newline", "limit", "no short head", "no short tail"],
)
def test_a_long_text_is_cut_at_the_best_boundary(text: str, sizes: list[int]) -> None:
    assert [len(block) for _, block in cut_blocks(io.StringIO(text))] == sizes


def test_blocks_are_not_cut_again_and_ignore_what_a_container_adds() -> None:
    rng = random.Random(0)
    for _ in range(100):
        text = "".join(rng.choice("ab") * rng.randrange(3000) + rng.choice([" ", "\n", "\n\n "]) for _ in range(20))
        hashes = hash_blocks(text.strip())
        assert hash_blocks("\ufeff" + f"{' ' * 900}\n{text}{' ' * 900}\n".replace("\n", "\r\n")) == hashes
        assert [hash_blocks(block) for _, block in cut_blocks(io.StringIO(text))] == [[value] for value in hashes]


@pytest.mark.parametrize("unit", ["word ", "潮", "a line\n"])
def test_a_large_document_is_streamed_even_if_it_is_one_line(unit: str) -> None:
    text = unit * (400_000 // len(unit))
    stream = io.StringIO(text)
    blocks = (block for _, block in cut_blocks(stream))
    first = next(blocks)
    assert stream.tell() < 200_000
    assert first + "".join(blocks) == text


def test_a_lone_long_file_is_held_out_by_block(source: TokenizerSource, tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text(make_page(0, 20_000))
    config = DataConfig(train=str(tmp_path / "a.txt"), eval_ratio=0.1, cache=False)
    estimate = estimate_dataset(open_train(config, source))
    assert (len(set(estimate.table.rows)), estimate.report.used) == (2, 3)


def test_a_lone_short_file_trains_without_a_validation_set(
    tiny_model_dir: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "a.txt").write_text(make_page(0, 1000))
    settings = {"model": str(tiny_model_dir), "data": str(tmp_path / "a.txt"), "eval_ratio": 0.1, "max_steps": 1}
    train(settings, [f"output={tmp_path / 'run'}", "use_gpu=false"])
    assert any(record.levelname == "WARNING" and "data.eval_ratio" in record.message for record in caplog.records)
    assert (tmp_path / "run" / "export").is_dir()
    config = load_config(TrainConfig, settings, ["training.early_stopping_patience=1"])
    with pytest.raises(DataError) as error:
        prepare_data(resolve(config), tmp_path, tmp_path)
    assert error.value.where == "data.eval_ratio"


def test_a_document_has_the_same_rows_whatever_is_beside_it(source: TokenizerSource, tmp_path: Path) -> None:
    for number in range(70):
        (tmp_path / f"{number}.md").write_text(DIALOGUE)
    alone = values_of(read(str(tmp_path / "0.md")))
    assert values_of(read(str(tmp_path))) == alone * 70
    (job,) = read_dataset_jobs(EvaluateConfig(model=source.folder, data=str(tmp_path / "1*.md"), metrics="loss"))
    assert values_of([row.raw for row in job.source_rows]) == alone * 11


def test_the_same_whole_pages_are_held_out_in_any_container(tiny_model_dir: Path, tmp_path: Path) -> None:
    pages = [make_page(number, 9000 if number % 2 else 100) for number in range(24)]
    held_out = []
    for data in write_pages(tmp_path, pages):
        config = make_config(tiny_model_dir, tmp_path, f"data.train={data}", "eval_ratio=0.3")
        prepare_data(resolve(config), tmp_path, tmp_path)
        texts = [row["text"] for row in values_of(read(str(tmp_path / HELD_OUT_FILE)))]
        held_out.append(sorted(line for text in texts for line in text.split("\n") if line))
    assert held_out[0] == held_out[1]
    assert 200 < len(held_out[0]) < sum(page.count("Shop") for page in pages) / 2


@pytest.mark.parametrize("trains_on_files", [False, True])
def test_trained_pages_are_recognized_in_the_other_container(
    tiny_model_dir: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture, trains_on_files: bool
) -> None:
    pages = [make_page(0, 500), make_page(1, 9000), DIALOGUE * 4]
    rows, files = write_pages(tmp_path, pages)
    trained, evaluated = (files, rows) if trains_on_files else (rows, files)
    settings = {"model": str(tiny_model_dir), "data.train": trained, "data.eval": evaluated, "num_epochs": 1}
    train(settings, [f"output={tmp_path / 'run'}", "use_gpu=false", "global_batch_size=1", *SHORT_SEQUENCES])
    assert re.search(r"repeats (\d) of \1 training rows", caplog.text)
    (job,) = read_dataset_jobs(EvaluateConfig(model=str(tiny_model_dir), data=evaluated, metrics="loss"))
    tasks = {"copies": convert_rows(job.source_rows, job.files, {})}
    found = search_training_rows(resolve_model(str(tmp_path / "run")).ancestors[0], tasks, None)["copies"]
    assert len(found.exact_ids) == found.num_rows == (3 if trains_on_files else 5)


def test_one_trained_block_marks_a_row_unless_it_is_boilerplate(tmp_path: Path) -> None:
    notice, *blocks = (make_page(number, 5000) + "\n\n" for number in range(9))
    rows, _ = write_pages(tmp_path, [notice + block for block in blocks[:6]])
    config = DataConfig(train=rows, cache=False, piece_bytes=2**14)  # no piece has enough copies of the notice
    texts = [notice + blocks[6], blocks[6] + blocks[0], notice, blocks[6] + blocks[7]]
    evaluated = [ComparedRow(number, "", RowText(text, is_plain_text=True)) for number, text in enumerate(texts)]
    with open_texts(open_train(config, "none")) as trained:
        assert DuplicateSearch(trained).find({"a": evaluated})["a"].exact_ids == [1, 2]


def test_an_invalid_byte_spoils_only_its_block(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_bytes(f"{DIALOGUE}a\ncafé\n{DIALOGUE * 4}".encode("cp1252"))
    assert [row.line for row in read(str(tmp_path / "a.txt")) if row.problem] == [182]
    assert len(read(str(tmp_path / "a.txt"))) == 2


@pytest.mark.parametrize(("num_blocks", "num_documents"), [(128, 1), (300, 3)])
def test_a_corpus_in_one_file_is_held_out_in_parts(tmp_path: Path, num_blocks: int, num_documents: int) -> None:
    file = tmp_path / "corpus.txt"
    file.write_text("".join(f"{number:04} " * 1600 + "\n\n" for number in range(num_blocks)))
    (source,) = list_files(DataConfig(train=file).train, "data.train")
    hashes = [json.loads(row.text)["document_hash"] for row in read_rows(source.path, source.options)]
    assert (len(hashes), len(set(hashes))) == (num_blocks, num_documents)
