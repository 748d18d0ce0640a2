"""Every command refuses an ambiguous file and names the cause, whatever the order of its rows."""

import csv
import shlex
from collections.abc import Callable
from pathlib import Path

import pytest

from raylm.cli import main
from raylm.config.data import DataConfig, SourceConfig
from raylm.config.evaluation import EvaluateConfig
from raylm.config.generate import GenerateConfig
from raylm.config.load import load_config
from raylm.config.objective import SUPERVISED
from raylm.config.train import TrainConfig
from raylm.data.dataset import Use, open_dataset
from raylm.data.detection.resolve import NUM_CHECKED_ROWS, list_files
from raylm.data.problems import UnusedContent
from raylm.errors import DataError
from raylm.evaluation.questions.jobs import read_dataset_jobs
from raylm.inference.generate import check_generation
from raylm.inference.generate_stage import build_prompt_parser
from raylm.inference.score import _check_columns
from raylm.training.resolve import resolve
from raylm.ui.new_run.first_rows import read_upload_start
from tests.data.advice_support import ANSWER, CONTEXT, QUESTION, write

Check = Callable[[object], object]
PAIR = {"question": QUESTION, "answer": ANSWER}


@pytest.fixture(params=["train", "evaluate", "judge", "generate", "score"])
def check(request: pytest.FixtureRequest, tiny_model_dir: Path, tmp_path: Path) -> Check:
    """Runs a command's checks on a dataset."""
    commands = {
        "train": (resolve, TrainConfig, [f"output={tmp_path}/run"]),
        "evaluate": (read_dataset_jobs, EvaluateConfig, []),
        "judge": (read_dataset_jobs, EvaluateConfig, [f"judge={tiny_model_dir}", f"against={tiny_model_dir}"]),
        "generate": (check_generation, GenerateConfig, [f"output={tmp_path}/out.jsonl"]),
        "score": (lambda config: _check_columns(list_files(config.data), {}), EvaluateConfig, []),
    }
    run, config_type, settings = commands[request.param]
    return lambda data: run(load_config(config_type, tiny_model_dir, [f"data={data}", *settings]))


def write_cells(path: Path, rows: list[list[str]]) -> Path:
    with path.open("w", newline="") as file:
        csv.writer(file).writerows(rows)
    return path


@pytest.mark.parametrize(
    "rows",
    [
        [["Can I rent a boat?", "Yes, on request."], [QUESTION, ANSWER]],
        [["Write a haiku"], ["List three harbors"]],
        [["Answer the question"], [QUESTION]],
        [["boat", "Boot"], ["sail", "Segel"], ["anchor", "Anker"]],
        [["wrong charge", "refund_request"], ["I paid twice for one night.", "refund_request"]],
    ],
)
def test_a_file_without_a_header_is_refused(check: Check, rows: list[list[str]], tmp_path: Path) -> None:
    with pytest.raises(DataError, match="the first row looks like data"):
        check(write_cells(tmp_path / "a.csv", rows))


def test_a_word_list_with_a_header_gets_a_mapping(tmp_path: Path) -> None:
    path = write_cells(tmp_path / "a.csv", [["English", "German"], ["sail", "Segel"], ["anchor", "Anker"]])
    with pytest.raises(DataError, match=r"columns\.prompt=English columns\.response=German"):
        open_dataset([SourceConfig(path=str(path))], Use.EXAMPLES, "data").check_columns(SUPERVISED)


@pytest.mark.parametrize("name", ["System", "system"])
def test_product_names_are_no_system_prompt(check: Check, name: str, tmp_path: Path) -> None:
    path = write(tmp_path / "a.csv", [{**PAIR, name: product} for product in ("CRM", "Windows 10", "", "macOS")])
    with pytest.raises(DataError, match=rf"the column {name} would be the system prompt.*'columns\.system=\[\]'"):
        check(path)
    check(f"{{path: {path}, columns: {{system: []}}}}")


@pytest.mark.parametrize(
    "prompts",
    [["Harbor Guide"] * 2, ["Be brief", "Be kind"], ["CRM", "CRM", "You are a guide."], ["你是AI助手", "请简短回答"]],
)
def test_short_system_prompts_are_accepted(prompts: list[str], tmp_path: Path) -> None:
    path = write(tmp_path / "a.csv", [{**PAIR, "System": prompt} for prompt in prompts])
    dataset = open_dataset([SourceConfig(path=str(path))], Use.EXAMPLES, "data")
    dataset.check_columns(SUPERVISED)
    assert [read.row.fields["messages"][0]["content"] for read in dataset.read_rows() if read.row] == prompts


def test_both_choices_for_a_system_column_work(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = write(tmp_path / "a.csv", [{**PAIR, "System": product} for product in ("CRM", "VPN")])
    assert main(["data", "convert", str(path), f"{tmp_path}/b.jsonl"]) == 2
    for is_used, advice in enumerate(capsys.readouterr().err.split("`")[1::2]):
        assert main(["data", "convert", str(path), f"{tmp_path}/{is_used}.jsonl", *shlex.split(advice)]) == 0
    assert ["CRM" in (tmp_path / f"{is_used}.jsonl").read_text() for is_used in (0, 1)] == [False, True]


@pytest.mark.parametrize("num_short", [10, NUM_CHECKED_ROWS + 100])
def test_a_passage_is_content_after_any_number_of_labels(num_short: int, tiny_model_dir: Path, tmp_path: Path) -> None:
    citation = f"Marsh, A. and Reed, B. (2011). {CONTEXT * 4} Harbor Press."
    rows = [{**PAIR, "source": text} for text in [*["wiki"] * num_short, citation, f"{CONTEXT} " * 5]]
    with pytest.raises(DataError, match=f"row {num_short + 3}: .*does not use the column source"):
        read_dataset_jobs(load_config(EvaluateConfig, tiny_model_dir, [f"data={write(tmp_path / 'a.csv', rows)}"]))


def test_a_header_of_questions_works_with_a_mapping(check: Check, tmp_path: Path) -> None:
    path = write_cells(tmp_path / "a.csv", [["What did you ask?", "What was the reply?"], [QUESTION, ANSWER]])
    check(f'{{path: {path}, columns: {{prompt: "What did you ask?", response: "What was the reply?"}}}}')


@pytest.mark.parametrize(
    ("role", "text", "speakers"),
    [
        ("role", "text", "user assistant"),
        ("role", "content", "user assistant"),
        ("Speaker", "message", "Customer Agent"),
    ],
)
def test_one_message_per_row_is_refused(check: Check, role: str, text: str, speakers: str, tmp_path: Path) -> None:
    turns = zip(speakers.split(), (QUESTION, ANSWER), strict=True)
    rows = [{"chat_id": 1, role: speaker, text: said} for speaker, said in turns]
    for read, name in ((check, "a.csv"), (check, "a.jsonl"), (read_upload_start, "a.csv")):
        with pytest.raises(DataError, match=f"one message per row, with its role in the column {role}"):
            read(write(tmp_path / name, rows))


def test_examples_may_say_who_wrote_them(check: Check, tmp_path: Path) -> None:
    check(write(tmp_path / "a.csv", [{**PAIR, "author": author} for author in ("human", "gpt")]))


@pytest.mark.parametrize("step", [1, -1])
def test_unused_content_is_refused_in_any_order(check: Check, step: int, tmp_path: Path) -> None:
    rows = [*[PAIR] * 300, *[{**PAIR, "context": CONTEXT}] * 5]
    path = write(tmp_path / "a.jsonl", rows[::step])
    with pytest.raises(DataError, match=r"does not use the column context.* `format: question_answer`"):
        check(path)
    check(f"{{path: {path}, format: question_answer}}")
    assert [column.key for column in read_upload_start(path).columns] == ["", "", ""]


@pytest.mark.parametrize("step", [1, -1])
def test_placeholders_dont_hide_content(check: Check, step: int, tmp_path: Path) -> None:
    rows = [{**PAIR, "background": text} for text in [*["-", "N/A"] * 20, CONTEXT]]
    with pytest.raises(DataError, match="does not use the column background"):
        check(write(tmp_path / "a.csv", rows[::step]))
    check(write(tmp_path / "b.csv", rows[:-1]))


def test_content_after_many_placeholders_is_a_bad_row(tiny_model_dir: Path, tmp_path: Path) -> None:
    rows = [{**PAIR, "background": text} for text in [*["-"] * NUM_CHECKED_ROWS, CONTEXT]]
    path = write(tmp_path / "a.csv", rows)
    with pytest.raises(DataError, match=f"row {NUM_CHECKED_ROWS + 2}: .*column background"):
        read_dataset_jobs(load_config(EvaluateConfig, tiny_model_dir, [f"data={path}"]))


def test_content_after_the_checked_rows_is_a_bad_row(tiny_model_dir: Path, tmp_path: Path) -> None:
    path = write(tmp_path / "a.jsonl", [*[PAIR] * NUM_CHECKED_ROWS, {**PAIR, "id": 7}, {**PAIR, "context": CONTEXT}])
    with pytest.raises(DataError, match=f"line {NUM_CHECKED_ROWS + 2}: .*column context"):
        read_dataset_jobs(load_config(EvaluateConfig, tiny_model_dir, [f"data={path}"]))

    dataset = open_dataset([SourceConfig(path=str(path))], Use.GENERATION, "data")
    *_, with_id, with_context = (raw.text or "" for raw in dataset.read_raw_rows(0))
    parser = build_prompt_parser(GenerateConfig(model="unused", data=dataset.sources), dataset.files[0])
    assert parser.build_prompt(parser.load(with_id)).ignored_columns == ("id",)
    with pytest.raises(UnusedContent, match="column context"):
        parser.build_prompt(parser.load(with_context))
    unchecked = DataConfig(train=dataset.sources, check_columns=False)
    assert all(read.row for read in open_dataset(dataset.sources, Use.EXAMPLES, "data", config=unchecked).read_rows())


@pytest.mark.parametrize(("last", "keys"), [("", ["prompt", "response", ""]), (CONTEXT, ["", "", ""])])
def test_the_form_presets_roles_only_if_a_blank_column_stays_blank(last: str, keys: list[str], tmp_path: Path) -> None:
    rows = [*[{**PAIR, "context": ""}] * NUM_CHECKED_ROWS, {**PAIR, "context": last}]
    assert [column.key for column in read_upload_start(write(tmp_path / "a.csv", rows)).columns] == keys


def test_broken_rows_are_listed_in_one_error(tiny_model_dir: Path, tmp_path: Path) -> None:
    broken = ["Open?", "Yes", "always"]
    path = write_cells(tmp_path / "a.csv", [list(PAIR), broken, [QUESTION, ANSWER], broken])
    with pytest.raises(DataError, match=r"2 of the first 3 rows can't be used: row 2, row 4\."):
        resolve(load_config(TrainConfig, tiny_model_dir, [f"data={path}", f"output={tmp_path}/run"]))
    with pytest.raises(DataError, match=r"2 rows can't be used: .*row 2, .*row 4\."):
        read_dataset_jobs(load_config(EvaluateConfig, tiny_model_dir, [f"data={path}", "metrics=exact_match"]))
