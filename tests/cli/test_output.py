"""Users' text can't control the terminal, while JSON, piped answers and suggested commands keep their values."""

import json
import logging
import os
import pty
import subprocess
from contextlib import redirect_stdout
from pathlib import Path

import pytest
from ray.exceptions import RayTaskError

from raylm.cli import main
from raylm.cli.output import write_answer
from raylm.utils.display import make_log_formatter
from raylm.utils.formatting import align_columns, escape_controls, format_command

TEXT = "é\x1b[31m\r\x08\x9b\x7f"
SHOWN = r"é\u001b[31m\r\b\u009b\u007f"


def test_a_preview_spells_out_control_characters_and_its_json_keeps_them(
    tiny_model_dir: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "rows\x1b[2J.jsonl"
    file.write_text(json.dumps({"prompt": "Hi", "response": TEXT}) + "\n")
    command = ["data", "preview", str(tiny_model_dir), f"data={json.dumps(str(file))}"]
    assert main(command) == 0
    output = capsys.readouterr().out
    assert SHOWN in output
    assert r"rows\u001b[2J.jsonl" in output
    assert main([*command, "--json"]) == 0
    output = capsys.readouterr().out
    assert output.strip().isprintable()
    assert TEXT in "".join(text for _, text, _ in json.loads(output)[0]["tokens"])


def test_an_error_is_escaped(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["runs", "--sort", TEXT]) == 2
    assert f"error: --sort: {SHOWN} is not" in capsys.readouterr().err


def test_a_log_line_and_its_traceback_are_escaped_without_rays_color() -> None:
    error = RayTaskError("read", f"Traceback (most recent call last):\nKeyError: {SHOWN}", KeyError(), "ray::read")
    record = logging.makeLogRecord({"msg": TEXT, "exc_info": (ValueError, ValueError(f"{error} {TEXT}"), None)})
    text = make_log_formatter().format(record)
    assert text.count(SHOWN) == 3
    assert "ValueError: ray::read() (pid=" in text


def test_an_answer_is_escaped_only_in_a_terminal(capsys: pytest.CaptureFixture[str]) -> None:
    write_answer(TEXT)
    assert capsys.readouterr().out == TEXT
    screen, device = pty.openpty()
    with open(screen, "rb", buffering=0) as reader, open(device, "w") as terminal, redirect_stdout(terminal):
        write_answer(TEXT)
        assert reader.read(1000).decode() == SHOWN


def test_a_table_is_aligned_as_it_is_shown() -> None:
    assert align_columns([["\r", "a"], ["xyz", "b"]]) == [r"\r   a", "xyz  b"]


def test_a_suggested_command_can_be_copied_from_the_terminal() -> None:
    words = ["", "my runs/$HOME;*", "it's", TEXT, "a'\\n!\t1\n", os.fsdecode(b"caf\xe9.csv")]
    command = escape_controls(format_command(["printf", r"%s\0", *words]))
    assert command.isprintable()
    output = subprocess.run(["bash", "-c", command], capture_output=True, check=True).stdout
    assert os.fsdecode(output).split("\0")[:-1] == words
