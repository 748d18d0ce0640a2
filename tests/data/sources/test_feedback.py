"""Recorded completions and feedback become rows for each objective."""

import json
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from raylm.cli.entry import main
from raylm.config.data import DataConfig, SourceConfig
from raylm.config.objective import LABELED, PAIRS, PROMPTS, SUPERVISED
from raylm.data.estimate import estimate_dataset
from raylm.data.preview import preview_rows
from raylm.data.sources.feedback import resolve_recorded_format
from raylm.data.sources.raw_tables import read_files
from raylm.data.sources.records import ChatRecord, RecordedCompletion, append_record
from raylm.data.sources.resolve import list_files
from raylm.data.tokenization.prompts import PromptReader
from raylm.data.tokenization.report import make_table
from raylm.data.tokenization.source import TokenizerSource
from raylm.errors import DataError
from tests.data.traffic import Traffic

TOOLS = [{"type": "function", "function": {"name": "add", "parameters": {}}}]


@pytest.fixture
def empty(tmp_path: Path) -> Traffic:
    """A folder without completions."""
    return Traffic(tmp_path / "traffic")


@pytest.fixture
def traffic(empty: Traffic) -> Traffic:
    """Completions: 0 has no feedback, 1 is accepted, 2 is refused, 3 refused and later corrected."""
    traffic = empty
    traffic.rate(1, rating=1)  # the lines of replicas can have any order
    for number in range(4):
        traffic.answer(number, f"answer {number}")
    traffic.rate(2, rating=-1)
    traffic.rate(3, rating=-1, comment="too long")
    traffic.rate(3, better="short")
    return traffic


def texts(rows: list[Any], key: str) -> list[Any]:
    return [row[key] if isinstance(row[key], str) else row[key][-1]["content"] for row in rows]


def test_each_objective_gets_its_rows(traffic: Traffic) -> None:
    source = SourceConfig(path=str(traffic.folder))
    assert resolve_recorded_format(source, SUPERVISED).format == "tokens"
    assert sorted(texts(traffic.rows("tokens"), "completion")) == ["answer 1", "short"]
    assert resolve_recorded_format(source, PAIRS).format == "preference"
    [pair] = traffic.rows("preference")
    assert (pair["prompt"][0]["content"], pair["chosen"], pair["rejected"]) == ("question 3", "short", "answer 3")
    assert resolve_recorded_format(source, LABELED).format == "kto"
    labeled = {(row["completion"], row["label"]) for row in traffic.rows("kto")}
    assert labeled == {("answer 1", True), ("answer 2", False), ("answer 3", False), ("short", True)}
    assert resolve_recorded_format(source, PROMPTS).format == "auto"
    assert sorted(texts(traffic.rows("auto"), "messages")) == [f"question {number}" for number in range(4)]


def test_equal_conversations_count_once(traffic: Traffic) -> None:
    traffic.answer(1, "answer 1", id="a9")
    traffic.rate(9, rating=1)
    assert len(traffic.rows()) == 2
    assert len(traffic.rows("auto")) == 4


def test_only_the_key_that_asked_rates(traffic: Traffic) -> None:
    traffic.rate(0, key="other", better="wrong")
    traffic.rate(3, key="other", better="wrong")
    assert "wrong" not in str(traffic.rows())


def test_filters(traffic: Traffic) -> None:
    traffic.answer(5, "answer 5", model="m:adapter")
    traffic.rate(5, rating=1)
    assert texts(traffic.rows(model="m:adapter"), "completion") == ["answer 5"]
    assert sorted(texts(traffic.rows(rating=1), "completion")) == ["answer 1", "answer 5"]
    assert sorted(texts(traffic.rows("auto", rating=-1), "messages")) == ["question 2", "question 3"]
    now = datetime.now(UTC)
    assert len(traffic.rows(since=now - timedelta(hours=1), until=now + timedelta(hours=1))) == 3
    assert "none" in traffic.rows(since=now + timedelta(hours=1))[0]
    assert "has 5 recorded completions, but none" in traffic.rows(until=now - timedelta(hours=1))[0]


def test_feedback_after_the_start_of_a_run_does_not_change_its_rows(traffic: Traffic) -> None:
    moment = datetime.now(UTC) + timedelta(milliseconds=1)
    before = traffic.rows("kto", until=moment)
    while datetime.now(UTC) < moment + timedelta(milliseconds=1):
        pass
    traffic.rate(1, rating=-1)
    traffic.rate(0, rating=1)
    assert traffic.rows("kto", until=moment) == before
    assert traffic.rows("kto") != before


def test_a_truncated_completion_does_not_teach_to_stop(traffic: Traffic) -> None:
    """With the ids of its tokens, it has no end token. As text, it would get one."""
    traffic.answer(6, "half an", is_cut=True, ids=list(b"half an"))
    traffic.rate(6, rating=1)
    assert "half an" not in str(traffic.rows("conversation"))
    assert "half an" not in str(traffic.rows("kto"))
    [row] = [row for row in traffic.rows("tokens") if "input_ids" in row]
    assert row["input_ids"] == [5, 6, *b"half an"]
    assert row["labels"] == [-100, -100, *b"half an"]


def test_images_need_the_messages(traffic: Traffic) -> None:
    parts = [{"type": "text", "text": "what?"}, {"type": "image_url", "image_url": {"url": "data:;base64,AA=="}}]
    traffic.answer(7, "a cat", ids=[7], body={"messages": [{"role": "user", "content": parts}]})
    traffic.rate(7, rating=1)
    [row] = [row for row in traffic.rows("tokens") if "a cat" in str(row)]
    assert row["prompt"][0]["content"] == parts


def test_an_incomplete_last_line_is_skipped(traffic: Traffic) -> None:
    for file in traffic.folder.iterdir():
        with file.open("a") as stream:
            stream.write('{"id":"a1","ind')
    assert len(traffic.rows()) == 2


def test_a_preview_marks_the_completion(traffic: Traffic, tiny_model_dir: Path) -> None:
    """Of a conversation with tools, only the corrected completion is trained, not earlier ones."""
    earlier = [
        {"role": "user", "content": "a"},
        {"role": "assistant", "content": "b"},
        {"role": "user", "content": "c"},
    ]
    traffic.answer(8, "answer 8", body={"messages": earlier, "tools": TOOLS})
    traffic.rate(8, better="the answer is yes")
    [text] = [text for text in traffic.preview("tokens", tiny_model_dir) if "yes" in text]
    assert text.startswith("<|im_start|>user\na<|im_end|>\n<|im_start|>assistant\nb<|im_end|>")
    assert text.rstrip().endswith("⟦the answer is yes<|im_end|>⟧")


def test_tokens_of_another_model_are_refused(traffic: Traffic, tiny_model_dir: Path, tokenizer: Any) -> None:
    """Their ids would be other texts. Punctuation may differ, because servers can leave out control tokens."""
    for number, text in ((10, "hello world"), (11, "other words")):
        ids = tokenizer.encode(text if number == 10 else "hello world", add_special_tokens=False)
        traffic.answer(number, text, ids=ids)
        traffic.rate(number, rating=1)
    source = SourceConfig(path=str(traffic.folder), format="tokens")
    rows = preview_rows(DataConfig(train=(source,)), TokenizerSource(str(tiny_model_dir), "tiny"), count=20)
    problems = [row.problem for row in rows if row.problem]
    assert len(problems) == 1
    assert problems[0].startswith("has the tokens of another model.")


def test_other_datasets_have_no_such_filters(tmp_path: Path) -> None:
    (tmp_path / "rows.jsonl").write_text('{"text": "a"}\n')
    with pytest.raises(DataError, match=r"contains no recorded chats, so it cannot be filtered by rating"):
        list_files([SourceConfig(path=str(tmp_path / "rows.jsonl"), rating=1)])


def test_a_folder_without_fitting_feedback_says_so(tmp_path: Path) -> None:
    traffic = Traffic(tmp_path / "traffic")
    traffic.answer(1, "yes")
    assert "has 1 recorded completions, but none that a user has corrected" in traffic.rows("preference")[0]
    with pytest.raises(DataError, match=r"cannot be read as format alpaca\. Choose one of auto"):
        list_files([SourceConfig(path=str(traffic.folder), format="alpaca")])


USER = {"role": "user", "content": "capital?"}
PREFILLED = {"messages": [USER, {"role": "assistant", "content": "It is"}], "continue_final_message": True}
UNTRAINABLE: dict[str, dict[str, Any]] = {
    "second system message": {"messages": [USER, {"role": "system", "content": "be brief"}, USER]},
    "developer message": {"messages": [{"role": role, "content": "a"} for role in ("system", "developer", "user")]},
    "unknown role": {"messages": [{"role": "narrator", "content": "a"}, USER]},
    "long": {"messages": [{"role": "user", "content": "word " * 300}]},
    "image": {"messages": [{"role": "user", "content": [{"type": "image_url", "image_url": {"url": "data:,A"}}]}]},
    "variable": {"chat_template_kwargs": {"strftime_now": "no date"}},
}


@pytest.mark.parametrize("kind", UNTRAINABLE)
def test_one_client_cannot_stop_a_training(kind: str, tmp_path: Path, tiny_model_dir: Path) -> None:
    """Neither by a malformed row, nor by the share of rejected rows."""
    traffic = Traffic(tmp_path / "traffic")
    traffic.answer(0, "bad", body=UNTRAINABLE[kind])
    traffic.rate(0, better="better")
    traffic.answer(1, "no")
    traffic.rate(1, better="yes")
    model = TokenizerSource(str(tiny_model_dir), "tiny")
    section = DataConfig(train=(traffic.source("tokens"),), max_seq_len=128, cache=False)
    assert estimate_dataset(section.train, section, model, seed=0, where="data.train").report.used == 1
    files = list_files([traffic.source("auto")])
    reader = PromptReader(files, section, model, max_tokens=128)
    _, report = make_table([reader.tokenize(raw) for raw in read_files([0], files, section, 0)], files, section.train)
    report.check("data.train", on_bad_row="error", max_bad_ratio=0)
    assert report.used == 1


def test_the_token_of_an_image_is_not_trained_without_its_image(tmp_path: Path, vision_model_dir: Path) -> None:
    """The model would fail in a batch that has other images. A client can write the token as text."""
    model = TokenizerSource(str(vision_model_dir), "tiny")
    traffic = Traffic(tmp_path / "traffic")
    for number, text in enumerate(("<image>", "image")):
        traffic.answer(number, text, ids=model.load().encode(text, add_special_tokens=False))
        traffic.rate(number, rating=1)
    section = DataConfig(train=(traffic.source("tokens"),), cache=False)
    assert estimate_dataset(section.train, section, model, seed=0, where="data.train").report.used == 1


def test_one_client_cannot_stop_an_evaluation(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    from raylm.config.evaluation import EvaluateConfig
    from raylm.evaluation.tasks import build_dataset_questions, read_source_rows

    traffic = Traffic(tmp_path / "traffic")
    traffic.answer(0, "a cat", body=UNTRAINABLE["image"])
    files = list_files([traffic.source("auto")])
    config = EvaluateConfig.model_construct()
    with pytest.raises(DataError, match="has images"):
        build_dataset_questions(config, files, read_source_rows(files, None))
    traffic.answer(1, "yes")
    assert len(build_dataset_questions(config, files, read_source_rows(files, None))) == 1
    assert "1 recorded prompt" in caplog.text


def test_the_completions_of_a_request_share_its_prompt(tmp_path: Path) -> None:
    traffic = Traffic(tmp_path / "traffic")
    answers = tuple(RecordedCompletion(index, "a") for index in range(3))
    for name, body in (("a0", {"messages": [USER]}), ("a1", UNTRAINABLE["unknown role"])):
        append_record(traffic.folder / "0.traffic.jsonl", ChatRecord(name, "k", "m", "2026", body, answers))
    traffic.rate(0, index=2, rating=1)
    assert traffic.rows("auto") == traffic.rows("auto", rating=1) == [{"messages": [USER]}]
    assert traffic.unused("auto") == {"duplicate": 2, "malformed": 3}


def test_the_same_row_in_a_file_of_the_operator_stops_a_training(tmp_path: Path, tiny_model_dir: Path) -> None:
    rows = [[*UNTRAINABLE["second system message"]["messages"]], [USER]]
    lines = [json.dumps({"messages": [*messages, {"role": "assistant", "content": "a"}]}) for messages in rows]
    (tmp_path / "rows.jsonl").write_text("\n".join(lines))
    section = DataConfig(train=(SourceConfig(path=str(tmp_path / "rows.jsonl")),), cache=False)
    with pytest.raises(DataError, match="system message after the first"):
        estimate_dataset(
            section.train, section, TokenizerSource(str(tiny_model_dir), "tiny"), seed=0, where="data.train"
        )


@pytest.mark.parametrize("better", [" Paris.", "It is Paris."])
def test_a_correction_continues_the_prefill(empty: Traffic, better: str, tiny_model_dir: Path) -> None:
    empty.answer(0, " Rome.", body=PREFILLED)
    empty.rate(0, better=better)
    prompt = "<|im_start|>user\ncapital?<|im_end|>\n<|im_start|>assistant\nIt is"
    chosen = f"{prompt}⟦ Paris.<|im_end|>⟧"
    rejected = f"{prompt}⟦ Rome.<|im_end|>⟧"
    assert empty.preview("tokens", tiny_model_dir) == [chosen]
    assert empty.preview("preference", tiny_model_dir) == [chosen, rejected]
    assert empty.preview("kto", tiny_model_dir) == [rejected, chosen]


def test_a_prefill_that_is_turned_off_is_a_turn(empty: Traffic) -> None:
    empty.answer(0, "Rome.", body={**PREFILLED, "continue_final_message": "false"})
    empty.rate(0, better="Paris.")
    assert empty.rows()[0]["prompt"] == PREFILLED["messages"]


def test_a_truncated_rejected_completion_has_no_end_token(empty: Traffic, tiny_model_dir: Path) -> None:
    empty.answer(0, "half an", is_cut=True)
    empty.rate(0, better="whole")
    chosen, rejected = empty.preview("preference", tiny_model_dir)
    assert chosen.endswith("⟦whole<|im_end|>⟧")
    assert rejected.endswith("assistant\n⟦half an⟧")


@pytest.mark.parametrize(
    ("answer", "better", "body"),
    [
        ("yes", "yes", {}),
        (" yes\n", "yes", {}),
        ("<think>hm</think>yes", "yes", {}),
        (" Rome.", "It is Rome.", PREFILLED),
    ],
)
def test_an_unchanged_correction_is_no_correction(traffic: Traffic, answer: str, better: str, body: Any) -> None:
    before = [traffic.rows(form) for form in ("tokens", "preference", "kto")]
    traffic.answer(5, answer, body=body)
    traffic.rate(5, rating=-1, better=better)
    assert [traffic.rows(form) for form in ("tokens", "preference", "kto")] == before
    assert traffic.unused("kto")["unchanged_correction"] == 1
    traffic.rate(5, rating=1)
    assert len(traffic.rows("kto")) == len(before[2]) + 1


def test_a_tool_call_is_not_trained_as_text(tmp_path: Path) -> None:
    call = {"type": "function", "id": "call1", "function": {"name": "add", "arguments": "{}"}}
    traffic = Traffic(tmp_path / "traffic")
    traffic.answer(1, "no tool is needed", body={"tools": TOOLS})
    traffic.answer(2, "", tool_calls=[call], reasoning="hm", body={"tools": TOOLS})
    for number in (1, 2):
        traffic.rate(number, rating=1)
    for form in ("conversation", "kto"):
        called, plain = (row["completion"] for row in traffic.rows(form))
        assert called == [{"role": "assistant", "content": "", "reasoning": "hm", "tool_calls": [call]}]
        assert "no tool is needed" in str(plain)
        assert traffic.unused(form) == {}


@pytest.mark.parametrize(
    ("body", "reason"),
    [
        ({"documents": [{"text": "a"}]}, "custom_prompt"),
        ({"add_generation_prompt": False}, "custom_prompt"),
        ({"messages": [USER], "continue_final_message": True}, "custom_prompt"),
        ({"messages": [{"role": "user", "content": [{"type": "image", "path": "/etc/a.png"}]}]}, "linked_media"),
    ],
)
def test_prompts_that_training_cannot_repeat_are_counted(traffic: Traffic, body: Any, reason: str) -> None:
    traffic.answer(5, "a", body=body)
    traffic.rate(5, better="b")
    assert traffic.unused() == {"no_feedback": 1, "not_accepted": 1, reason: 1}


def test_damaged_lines_and_lost_completions_are_counted(traffic: Traffic) -> None:
    (traffic.folder / "x.traffic.jsonl").write_bytes(b'[1]\n{"feedback":"a1"}\n{"id":"a1","completions":[{}]}\n\xff\n')
    traffic.rate(77, rating=1)
    assert len(traffic.rows()) == 2
    assert traffic.unused() == {
        "no_feedback": 1,
        "not_accepted": 1,
        "damaged_line": 4,
        "feedback_without_completion": 1,
    }


def test_a_key_can_be_left_out(traffic: Traffic, caplog: pytest.LogCaptureFixture) -> None:
    traffic.answer(5, "private", key="alice")
    traffic.rate(5, key="alice", rating=1)
    assert "private" in str(traffic.rows())
    assert "private" not in str(traffic.rows(exclude_keys="alice"))
    assert "question 5" not in str(traffic.rows("auto", exclude_keys=["alice"]))
    assert traffic.unused(exclude_keys=["alice", "alise"])["excluded_key"] == 1
    assert "exclude_keys has 'alise', but no record has this key" in caplog.text


@pytest.mark.parametrize("command", ["stats", "preview", "convert", "evaluate"])
def test_readers_print_what_they_do_not_use(
    command: str, tmp_path: Path, tiny_model_dir: Path, caplog: pytest.LogCaptureFixture
) -> None:
    from raylm.evaluation.tasks import read_source_rows

    traffic = Traffic(tmp_path / "traffic")
    traffic.answer(0, "a")
    traffic.answer(1, "b")
    traffic.rate(1, rating=1)
    if command == "evaluate":
        read_source_rows(list_files([traffic.source()]), None)
    elif command == "convert":
        assert main(["data", command, str(traffic.folder), str(tmp_path / "out.jsonl"), "--format=conversation"]) == 0
    else:
        assert main(["data", command, str(traffic.folder), f"model.path={tiny_model_dir}"]) == 0
    assert caplog.text.count("recorded completions that are not used: no_feedback 1") == 1
