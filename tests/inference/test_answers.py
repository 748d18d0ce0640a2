"""Answers that were paid for survive failures and repeated commands, and are only reused on request."""

import json
import math
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

import raylm
from raylm.errors import DataError, RunDirError, ServingError
from raylm.inference.output import read_output_rows
from raylm.storage.paths import parse_path
from tests.data.support import write_rows
from tests.inference.backends.scripted_server import Reply, Script, answer, error, serve_script


@dataclass
class Teacher:
    """A hosted model. Each prompt is a number, and its answer has that many tokens."""

    server: Script
    folder: Path
    output: str

    def generate(self, *files: list[int], credit: float = math.inf, **settings: Any) -> raylm.GenerateResult:
        def reply(text: str) -> Reply:
            if len(self.server.requests) > credit:
                return error(400, "No credit left")
            request = json.loads(text)
            needed = int(request["messages"][-1]["content"])
            length = min(needed, request.get("max_tokens") or request["max_completion_tokens"])
            status, body = answer("x" * length, "stop" if length == needed else "length")
            return status, {**body, "usage": {"prompt_tokens": 1, "completion_tokens": length}}

        self.server.reply = reply
        self.server.requests.clear()
        paths = [self.folder / f"{number}.jsonl" for number in range(len(files))]
        for path, lengths in zip(paths, files, strict=True):
            if not path.exists():
                write_rows(path, [{"prompt": str(length)} for length in lengths])
        config = {"model": self.server.url, "data": list(map(str, paths)), "output": self.output, "concurrency": 1}
        return raylm.generate({**config, "max_tokens": 4, **settings})

    def list_asked(self) -> list[int]:
        return [int(request["messages"][-1]["content"]) for request in self.server.requests]

    def read_lengths(self) -> list[int]:
        return [len(line["completion"]) for line in read_output_rows(parse_path(self.output))]


@pytest.fixture
def teacher(tmp_path: Path) -> Iterator[Teacher]:
    with serve_script() as server:
        yield Teacher(server, tmp_path, str(tmp_path / "out.jsonl"))


def test_an_interrupted_overwrite_resumes(teacher: Teacher) -> None:
    rows = [9] * 50 + [1] * 10
    teacher.generate(rows, max_rows=2)
    with pytest.raises(ServingError):
        teacher.generate(rows, overwrite=True, credit=50)
    result = teacher.generate(rows, overwrite=True, resume=True)
    assert teacher.list_asked() == [1] * 10
    assert result.cut_off == {"max_tokens": 50}
    assert "50 of 60" in str(result)
    assert "max_tokens" in str(result)


@pytest.mark.parametrize("settings", [{}, {"max_tokens": 8}])
def test_a_finished_output_is_kept_until_overwrite_replaces_all_of_it(
    teacher: Teacher, settings: dict[str, Any]
) -> None:
    teacher.generate([1, 5])
    with pytest.raises(RunDirError) as raised:
        teacher.generate([1, 5], **settings)
    assert (raised.value.where, teacher.list_asked()) == (teacher.output, [])
    for resume in (False, True):
        teacher.generate([1, 5], **settings, overwrite=True, resume=resume)
        assert teacher.list_asked() == [1, 5]


@pytest.mark.parametrize("settings", [{}, {"overwrite": True}, {"overwrite": True, "resume": True, "temperature": 1}])
def test_a_failed_overwrite_stops_the_next_command_and_loses_nothing(
    teacher: Teacher, settings: dict[str, Any]
) -> None:
    teacher.generate([1, 2, 5])
    with pytest.raises(ServingError):
        teacher.generate([1, 2, 5], overwrite=True, credit=1)
    with pytest.raises(RunDirError) as raised:
        teacher.generate([1, 2, 5], **settings)
    assert teacher.list_asked() == []
    Path(raised.value.where).unlink()
    assert teacher.generate([1, 2, 5], max_tokens=8, resume=True).resumed == 2
    assert teacher.read_lengths() == [1, 2, 5]


def test_typed_prompts_resume_too(teacher: Teacher) -> None:
    with pytest.raises(ServingError):
        teacher.generate(prompts=["1", "2"], credit=1)
    assert teacher.generate(prompts=["1", "2"], resume=True).resumed == 1


@pytest.mark.parametrize("settings", [{}, {"turns": "all"}])
def test_a_higher_limit_redoes_only_cut_off_rows_even_if_interrupted(
    teacher: Teacher, settings: dict[str, Any]
) -> None:
    files = ([1, 6, 2], [7, 4, 20])
    settings = {**settings, "prompts": ["5", "3"], "resume": True}
    teacher.generate(*files, **settings)
    with pytest.raises(ServingError):
        teacher.generate(*files, **settings, max_tokens=8, credit=2)
    assert teacher.read_lengths() == [4, 3, 1, 4, 2, 4, 4, 4]
    result = teacher.generate(*files, **settings, max_tokens=8)
    assert teacher.list_asked() == [7, 20]
    assert teacher.read_lengths() == [5, 3, 1, 6, 2, 7, 4, 8]
    assert (result.prompt_tokens, result.completion_tokens, result.cut_off) == (8, 36, {"max_tokens": 1})


def test_an_unfinished_run_can_raise_its_limit(teacher: Teacher) -> None:
    with pytest.raises(ServingError):
        teacher.generate([5, 1, 2], n=2, temperature=1, credit=4)
    result = teacher.generate([5, 1, 2], n=2, temperature=1, max_tokens=8, resume=True)
    assert (result.resumed, result.prompt_tokens, result.completion_tokens, result.cut_off) == (1, 3, 16, {})


def test_a_longer_context_redoes_only_the_rows_that_needed_it(tiny_model_dir: Path, tmp_path: Path) -> None:
    write_rows(tmp_path / "a.jsonl", [{"prompt": None}, {"prompt": "yes " * 20}])
    config = {"model": str(tiny_model_dir), "data": str(tmp_path / "a.jsonl"), "output": str(tmp_path / "out.jsonl")}
    assert raylm.generate(config, max_tokens=1, max_model_len=16).failed == {"malformed": 1, "too_long": 1}
    result = raylm.generate(config, max_tokens=1, max_model_len=128)
    assert (result.resumed, result.failed) == (1, {"malformed": 1})
    with pytest.raises(RunDirError, match="max_model_len"):
        raylm.generate(config, max_tokens=1, max_model_len=16)
    assert raylm.generate(config, max_tokens=2, max_model_len=128, overwrite=True).resumed == 0


def test_the_advice_for_a_bad_row_keeps_the_answers(teacher: Teacher) -> None:
    write_rows(teacher.folder / "0.jsonl", [{"prompt": "1"}, {"prompt": None}])
    with pytest.raises(DataError):
        teacher.generate([], on_error="stop", overwrite=True)
    assert teacher.generate([], on_error="keep", overwrite=True, resume=True).resumed == 1


def test_a_limit_that_was_too_high_can_be_taken_back(teacher: Teacher) -> None:
    teacher.generate([1, 5])
    with pytest.raises(ServingError):
        teacher.generate([1, 5], max_tokens=10**6, credit=0, resume=True)
    teacher.generate([1, 5], max_tokens=8, resume=True)
    assert teacher.list_asked() == [5]


@pytest.mark.parametrize("settings", [{"max_tokens": 2}, {"max_tokens": 8, "temperature": 1}])
def test_other_changes_need_overwrite(teacher: Teacher, settings: dict[str, Any]) -> None:
    teacher.generate([1, 3])
    with pytest.raises(RunDirError) as raised:
        teacher.generate([1, 3], **settings, resume=True)
    assert raised.value.where == teacher.output
    assert teacher.generate([1, 3], **settings, overwrite=True).resumed == 0


@pytest.mark.integration
def test_the_limit_can_be_raised_in_object_storage(
    teacher: Teacher, bucket: object, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HF_HOME", str(tmp_path / "cache"))
    teacher.output = "s3://data/answers.jsonl.gz"
    with pytest.raises(ServingError):
        teacher.generate([1, 5, 9], credit=2)
    assert teacher.generate([1, 5, 9], max_tokens=8, resume=True).resumed == 1
    assert teacher.generate([1, 5, 9], max_tokens=9, resume=True).resumed == 2
    assert teacher.read_lengths() == [1, 5, 9]
    assert not list(tmp_path.rglob("batches-*"))
