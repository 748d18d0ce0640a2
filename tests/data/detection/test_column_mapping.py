"""People's own tables train as they are, or stop with advice that works."""

import json
from pathlib import Path

import pytest
from transformers import PreTrainedTokenizerFast as Tokenizer

from raylm.config.data import DataConfig, SourceConfig
from raylm.config.evaluation import EvaluateConfig
from raylm.config.generate import GenerateConfig
from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.data.dataset import FileDataset
from raylm.data.detection.resolve import NUM_FIRST_ROWS, SourceFile, list_files, log_layouts
from raylm.data.inspection.convert import format_prompt_rows, format_standalone_rows
from raylm.data.prompts import NO_REWARDS, PromptOptions, PromptUse
from raylm.data.snapshots.object_rows import encode_object
from raylm.data.snapshots.objects import load_with_objects
from raylm.data.streaming.piece_tokenizer import compute_cache_keys
from raylm.data.tokenization.prompt_reader import PromptReader
from raylm.data.tokenization.raw_tables import read_files
from raylm.data.tokenization.source import TokenizerSource
from raylm.errors import ConfigError, DataError
from tests.data.advice_support import ANSWER, CONTEXT, QUESTION, Row, name_of, train_on, write
from tests.data.support import LoadedSource, chat
from tests.support.tables import save_object

PROMPT = f"user\n{QUESTION}<|im_end|>\n<|im_start|>assistant\n"
TURN = f"{PROMPT}{ANSWER}<|im_end|>\n"


def write_table(folder: Path, header: str, cells: str) -> Path:
    """Writes three rows. In `cells`, q is the question, a the answer, and n the row's number."""
    rows = [[{"q": QUESTION, "a": ANSWER, "n": n}.get(cell, cell) for cell in cells.split(",")] for n in range(3)]
    return write(folder / "a.csv", [dict(zip(header.split(","), row, strict=True)) for row in rows])


@pytest.mark.parametrize(
    ("header", "cells"),
    [
        ("Prompt,Completion", "q,a"),
        (" Question , ANSWER ,Category,URL", "q,a,sea,x"),
        ("Instruction,Input,Output", "q,,a"),
        ("source,target", "q,a"),
        ("question,sql", "q,a"),
        ("Text,Summary", "q,a"),
        ("article,highlights", "q,a"),
        ("label,text", "a,q"),
        (",Unnamed: 0,Context,Response", "n,n,q,a"),
        ("ticket_id,customer_message,agent_reply,notes", "T-1,q,a,"),
        ("序号,Answer,问题", "n,a,q"),
    ],
)
def test_a_clear_table_is_one_turn(header: str, cells: str, tokenizer: Tokenizer, tmp_path: Path) -> None:
    path = write_table(tmp_path, header, cells)
    assert train_on(path, tokenizer)[0].endswith(TURN)
    assert train_on(path, tokenizer, NO_REWARDS)[0].endswith(PROMPT)


@pytest.mark.parametrize(
    ("header", "cells"),
    [
        ("Question", "q"),
        ("input_text", "q"),
        ("Frage,Antwort", "q,a"),
        ("pregunta,año", "q,a"),
        ("a,b", "q,a"),
        ("act,prompt", "guide,q"),
        ("user,tweet", "anna,a"),
        ("Story,Title", "a,Tides"),
        ("Story,Writer", "a,Jane Doe"),
        ("Question,Answer,Answer ", "q,a,Ask the office."),
        ("question,context", "q,a"),
        ("question,difficulty", "q,easy"),
        ("source,target,answer_no_hint", "q,a,It is at twelve."),
        ("task,source,target", "tides,q,a"),
        ("tone,source,target", "dry,q,a"),
        ("Question,Answer,Context", "q,a,x"),
        ("Prompt,Response,Label", "q,a,false"),
    ],
)
def test_an_unclear_table_stops(header: str, cells: str, tokenizer: Tokenizer, tmp_path: Path) -> None:
    path = write_table(tmp_path, header, cells)
    with pytest.raises(DataError) as error:
        train_on(path, tokenizer)
    assert error.value.where == f"{path}: row 2"


def test_a_lone_column_is_text_or_a_prompt(tokenizer: Tokenizer, tmp_path: Path) -> None:
    assert train_on(write_table(tmp_path, "ID,Story", "n,a"), tokenizer)[0] == f"{ANSWER}<|im_end|>"
    assert train_on(write_table(tmp_path, "customer_message", "q"), tokenizer, NO_REWARDS)[0].endswith(PROMPT)


def test_the_columns_setting_reaches_every_dataset() -> None:
    words = ["data=a.csv", "columns.prompt=My question", "columns.response=2"]
    data = load_config(TrainConfig, "model", [*words, "data.eval=b.csv"]).data
    generated = load_config(GenerateConfig, "model", [*words, "output=c.jsonl"]).data
    sources = [*data.train, *data.eval, *generated, *load_config(EvaluateConfig, "model", words).data]
    assert [source.columns for source in sources] == [{"prompt": "My question", "response": "2"}] * 4


def test_a_mapping_ignores_case_and_wins_over_the_guess(tokenizer: Tokenizer, tmp_path: Path) -> None:
    path = write_table(tmp_path, "Source,Target", "a,q")
    assert train_on({"path": str(path), "columns": {"prompt": "target", "response": "source"}}, tokenizer)[0].endswith(
        TURN
    )


@pytest.mark.parametrize(
    ("header", "cells", "columns"),
    [
        ("Image,System,Tools,ask,reply", "a.jpg,CRM,Hammer,q,a", {"prompt": "ask", "response": "reply"}),
        ("Question,Answer", "q,a", {"prompt": "Question"}),
        ("source,target", "q,a", {"prompt": "source"}),
        ("Prompt,Ziel", "q,a", {"response": "Ziel"}),
    ],
)
def test_only_a_partial_mapping_is_completed(
    header: str, cells: str, columns: dict[str, str], tokenizer: Tokenizer, tmp_path: Path
) -> None:
    text = train_on({"path": str(write_table(tmp_path, header, cells)), "columns": columns}, tokenizer)[0]
    assert text.endswith(TURN)
    assert "CRM" not in text


def test_a_mapped_prompt_with_two_answers_stops(tokenizer: Tokenizer, tmp_path: Path) -> None:
    path = write_table(tmp_path, "ask,reply,target", "q,a,a")
    with pytest.raises(DataError):
        train_on({"path": str(path), "columns": {"prompt": "ask"}}, tokenizer)


def test_the_columns_setting_cannot_contradict_a_dataset() -> None:
    data = "data={path: a.csv, columns: {prompt: own}}"
    load_config(TrainConfig, "model", [data, "columns.prompt=own", "columns.response=other"])
    with pytest.raises(ConfigError) as error:
        load_config(TrainConfig, "model", [data, "columns.prompt=other"])
    assert error.value.where == "settings"


@pytest.mark.parametrize(("name", "columns"), [("Photo", {"images": "photo"}), ("Image", {})])
def test_image_paths_of_objects_become_absolute(name: str, columns: dict[str, str], tmp_path: Path) -> None:
    (tmp_path / "a.jpg").touch()
    rows = [{name: "a.jpg", "text": "a.jpg"}]
    (item,) = load_with_objects(TrainConfig, "model", {"data": rows, "columns": columns}).objects
    (line,) = encode_object(rows, item.columns, str(tmp_path))
    assert json.loads(line) == {name: str(tmp_path / "a.jpg"), "text": "a.jpg"}


@pytest.mark.parametrize(
    ("names", "other"),
    [
        (("instruction", "response"), {"instruction": QUESTION, "input": CONTEXT, "output": ANSWER}),
        (("Text", "Summary"), {"Text": CONTEXT}),
    ],
)
def test_guessed_roles_leave_other_layouts_alone(
    names: tuple[str, str], other: Row, tokenizer: Tokenizer, tmp_path: Path
) -> None:
    row = dict(zip(names, (QUESTION, ANSWER), strict=True))
    texts = train_on(write(tmp_path / "a.jsonl", [*[row] * NUM_FIRST_ROWS, other]), tokenizer)
    assert texts[0].endswith(TURN)
    assert texts[-1:] == train_on(write(tmp_path / "b.jsonl", [other]), tokenizer)


def test_files_objects_and_rows_can_mix_layouts(tokenizer: Tokenizer, tmp_path: Path) -> None:
    rows = [chat(QUESTION, ANSWER), {"Question ": QUESTION, "Answer": ANSWER}, {"question": QUESTION, "answer": ANSWER}]
    snapshot = save_object([{"customer": QUESTION, "reply": ANSWER}], tmp_path)
    paths = [write(tmp_path / "b.jsonl", rows), write_table(tmp_path, "source,target", "q,a"), snapshot]
    assert [text.endswith(TURN) for text in train_on(list(map(str, paths)), tokenizer)] == [True] * 7


@pytest.mark.parametrize(
    ("row", "late"),
    [({"source": QUESTION, "target": ANSWER}, {}), ({"text": ANSWER}, {"text": ""})],
    ids=name_of,
)
def test_content_after_the_sample_is_refused_until_it_is_ignored(
    row: Row, late: Row, tokenizer: Tokenizer, tmp_path: Path
) -> None:
    path = write(tmp_path / "a.jsonl", [*[row] * NUM_FIRST_ROWS, {**row, **late, "passage": CONTEXT}])
    with pytest.raises(DataError, match="the column passage") as caught:
        train_on(path, tokenizer)
    assert train_on(f"{{path: {path}, {caught.value.remedy.split('`')[-2]}}}", tokenizer)


@pytest.mark.parametrize("header", ["prompt,solution", "Prompt,Answer"])
def test_rewards_get_columns_under_their_own_names(header: str, tokenizer: Tokenizer, tmp_path: Path) -> None:
    config = DataConfig(train=(SourceConfig(path=str(write_table(tmp_path, header, "q,a"))),), template="qwen2_5")
    files = list_files(config.train)
    name = header.split(",")[1]
    use = PromptUse(frozenset([name]), has_rewards=True)
    reader = PromptReader(files, config, TokenizerSource("m", "m"), tokenizer, PromptOptions(999, use))
    row = reader.tokenize(next(read_files([0], files, config))).to_pylist()[0]
    assert (json.loads(row["row"]), row["omitted"]) == ({"prompt": QUESTION, "columns": {name: ANSWER}}, [])


def test_the_mapping_is_in_the_header_the_cache_key_and_held_out_rows(
    tokenizer: Tokenizer, caplog: pytest.LogCaptureFixture
) -> None:
    path = str(Path(__file__).parents[3] / "examples/tickets.csv")
    config = DataConfig(train=(SourceConfig(path=path),), template="qwen2_5", max_rows=1)
    files = list_files(config.train)
    caplog.set_level("INFO", "raylm")
    log_layouts(files)
    assert "prompt: customer_message, response: agent_reply" in caplog.text
    keys = compute_cache_keys(
        FileDataset((*files, SourceFile(path)), config, model=LoadedSource("m", "m", tokenizer=tokenizer))
    )
    assert keys[0] != keys[1]
    held_out = json.loads(format_standalone_rows(next(read_files([0], files, config)), files, {}))
    assert held_out["answer"].startswith("The wool blanket")
    online = json.loads(format_prompt_rows(next(read_files([0], files, config)), files, NO_REWARDS))
    assert (online["prompt"], online["agent_reply"]) == (held_out["question"], held_out["answer"])
