"""Text files are documents, unless they hold prompts or have `format: lines`."""

import gzip
import io
from pathlib import Path

import pytest

from raylm.config.data import DataConfig
from raylm.config.evaluation import EvaluateConfig
from raylm.data.convert import convert_dataset, format_prompt_rows
from raylm.data.estimate import estimate_dataset
from raylm.data.preview import preview_rows
from raylm.data.sources.documents import cut_blocks
from raylm.data.sources.raw_tables import build_raw_table
from raylm.data.tokenization.source import TokenizerSource
from raylm.evaluation.jobs import read_dataset_jobs
from raylm.evaluation.training_rows import convert_rows, search_training_rows
from raylm.runs.resolve import resolve_model
from raylm.runs.run_dir import RunDir
from tests.data.remote_support import read, values_of
from tests.support.in_process import train

DIALOGUE = "".join(f"User: When does shop {number} open?\nChatbot: At nine.\n\n" for number in range(60))
LAYOUTS = {
    "dialogue.txt": DIALOGUE,
    "book.txt": "The ferry left before the fog had lifted, and nobody on the\npier knew why.\n" * 9,
    "code.txt": "def double(x):\n    return 2 * x\n" * 20,
    "tides.md": "# Tides\n\nHigh water is at noon.\n",
}


@pytest.fixture
def source(tiny_model_dir: Path) -> TokenizerSource:
    return TokenizerSource(str(tiny_model_dir), "tiny")


def read_trained(source: TokenizerSource, path: Path, **settings: str) -> list[str]:
    rows = list(preview_rows(DataConfig(train={"path": str(path), **settings}), source, count=100))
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
    held_out.write_text(format_prompt_rows(build_raw_table(0, [row.raw for row in job.source_rows]), job.files))
    (saved,) = read_dataset_jobs(EvaluateConfig(model=source.folder, data=str(held_out), rewards="builtins:len"))
    assert [row.prompts for row in saved.rows] == [row.prompts for row in job.rows]


@pytest.mark.parametrize(
    "unit",
    [
        "User: Hello.\nChatbot: Hi.\n",
        "Q: Hello.\n\nA: Hi.\n\nCome in.\n\n",
        "User: Hello.\nBot: Hi.\nUser: Bye.\nBot: Bye.\n\n",
        "When do you open?\nAt nine.\n",
        "    A wrapped\nparagraph.\n\n\n",
        "A: Hello.\nB: Hi.\n",
        "<|im_start|>user\nHello.<|im_end|>\n<|im_start|>assistant\nHi.<|im_end|>\n",
        "<|user|>\nHello.\n<|end|>\n<|assistant|>\nHi.\n<|end|>\n",
        "[INST] Hello. [/INST]\nHi.\n\nCome in.\n",
        "<s>[INST] Hello. [/INST]\nHi.</s>\n",
        "## Hours\n\nFrom nine.\n\nUntil five.\n\n",
        "**When do you open?**\n\nAt nine.\n\n",
        "Only questions?\n",
    ],
)
def test_blocks_keep_exchanges_and_paragraphs_whole(unit: str) -> None:
    for padding in range(len(unit)):
        text = f"Title: {'a' * padding}\n\n{unit * 250}"
        first, *blocks = cut_blocks(io.StringIO(text))
        assert len(blocks) == 2
        assert not any(block.replace(unit, "") for _, block in blocks)
        assert blocks[0][0] == 1 + first[1].count("\n")


@pytest.mark.parametrize("question", ["User: Shop {}.", "Q{}: Hours.", "{}. When?", "\n{}. Name the hours."])
@pytest.mark.parametrize("answer", ["Chatbot: Hello!\n", "Answer: At nine.\n"])
def test_a_greeting_or_numbering_does_not_separate_answers(question: str, answer: str) -> None:
    text = answer + "".join(f"{question.format(number)}\n{answer}" for number in range(200))
    blocks = [block for _, block in cut_blocks(io.StringIO(text))]
    assert len(blocks) == 3
    assert all(block.strip().endswith(answer.strip()) for block in blocks)


@pytest.mark.parametrize("unit", ["word ", "潮", "a line\n"])
def test_a_large_document_is_streamed_even_if_it_is_one_line(unit: str) -> None:
    text = unit * (400_000 // len(unit))
    stream = io.StringIO(text)
    blocks = (block for _, block in cut_blocks(stream))
    first = next(blocks)
    assert stream.tell() < 200_000
    assert first + "".join(blocks) == text


def test_a_small_file_has_a_validation_split(source: TokenizerSource, tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text(DIALOGUE)
    config = DataConfig(train=str(tmp_path / "a.txt"), eval_ratio=0.1, cache=False)
    estimate = estimate_dataset(config.train, config, source, where="data.train")
    assert (len(estimate.table.lengths), estimate.report.used) == (2, 3)


def test_a_document_has_the_same_rows_whatever_is_beside_it(source: TokenizerSource, tmp_path: Path) -> None:
    for number in range(70):
        (tmp_path / f"{number}.md").write_text(DIALOGUE)
    alone = values_of(read(str(tmp_path / "0.md")))
    assert values_of(read(str(tmp_path))) == alone * 70
    (job,) = read_dataset_jobs(EvaluateConfig(model=source.folder, data=str(tmp_path / "1*.md"), metrics="nll"))
    assert values_of([row.raw for row in job.source_rows]) == alone * 11


@pytest.mark.parametrize(("length", "count"), [(300, 1), (540, 2), (1000, 3), (6704, 3), (24_600, 3), (500_000, 61)])
def test_blocks_are_few_and_leave_no_short_tail(length: int, count: int) -> None:
    sizes = [len(block) for _, block in cut_blocks(io.StringIO("abc\n" * (length // 4)))]
    assert (len(sizes), sum(sizes)) == (count, length)
    assert min(sizes) > max(sizes) / 2


def test_a_corpus_in_one_file_is_held_out_by_block(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text(DIALOGUE * 400)
    assert not any("document_hash" in row for row in values_of(read(str(tmp_path / "a.txt"))))


def test_a_folder_holds_out_whole_pages_and_copies_of_the_others_count_as_trained(
    source: TokenizerSource, tmp_path: Path
) -> None:
    pages = ["".join(f"Shop {number} has {item}.\n" for item in range(30)) for number in range(12)]
    for number, page in enumerate(pages):
        (tmp_path / f"page{number}.txt").write_text(page)
    settings = {"model": source.folder, "data": str(tmp_path / "page*.txt"), "output": str(tmp_path / "run")}
    train(settings, ["eval_ratio=0.3", "num_epochs=1", "global_batch_size=2", "use_gpu=false"])
    held_out = {row["text"] for row in values_of(read(RunDir(tmp_path / "run").read_config().data.eval[0].path))}
    counts = {page: sum(block in page for block in held_out) for page in pages}
    assert set(counts.values()) == {0, 2}

    for number, page in enumerate([page for page in pages if not counts[page]][:5]):
        (tmp_path / f"copy{number}.txt").write_text(page)
    (job,) = read_dataset_jobs(EvaluateConfig(model=source.folder, data=str(tmp_path / "copy*.txt"), metrics="nll"))
    tasks = {"copies": convert_rows(job.source_rows, job.files, {})}
    found = search_training_rows(resolve_model(str(tmp_path / "run")).ancestors[0], tasks, None)["copies"]
    assert len(found.exact_ids) == found.num_rows == 10


def test_an_invalid_byte_spoils_only_its_block(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_bytes(f"{DIALOGUE}a\ncafé\n{DIALOGUE}".encode("cp1252"))
    assert [row.line for row in read(str(tmp_path / "a.txt")) if row.problem] == [182]
