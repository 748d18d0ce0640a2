"""Programs that a model has written run in a process with limits."""

import json
import socket
from pathlib import Path

import pytest

import raylm
from raylm.data.sources import list_files
from raylm.errors import ConfigError
from raylm.evaluation import programs
from raylm.evaluation.programs import runs
from raylm.evaluation.tasks import load_tasks, read_questions


def test_a_program_without_an_error_runs(tmp_path: Path) -> None:
    assert runs("assert 1 + 1 == 2")
    assert not runs("assert 1 + 1 == 3")
    assert not runs("def f(:")
    assert not runs("import sys; sys.exit(1)")


def test_a_program_has_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(programs, "TIMEOUT_S", 1)
        assert not runs("while True: pass")
        assert not runs("import time; time.sleep(60)")
    monkeypatch.setenv("SECRET", "42")
    assert not runs("bytearray(8 * 2**30)")
    assert runs("import os; assert 'SECRET' not in os.environ and os.listdir() == []")


def test_a_program_has_no_network_where_the_system_allows_it() -> None:
    if not programs._without_network():
        pytest.skip("this system does not let users create network namespaces")
    with socket.create_server(("127.0.0.1", 0)) as server:
        connect = f"import socket\nsocket.create_connection({server.getsockname()}, 2)"
        exec(connect)
        assert not runs(connect)


ROW = {
    "task_id": "HumanEval/0",
    "prompt": 'def double(x):\n    """Returns 2 x."""\n',
    "entry_point": "double",
    "canonical_solution": "    return 2 * x\n",
    "test": "def check(candidate):\n    assert candidate(4) == 8\n",
}


def test_humaneval_runs_the_solution_of_the_model(tmp_path: Path) -> None:
    (tmp_path / "humaneval.jsonl").write_text(json.dumps(ROW) + "\n")
    task = load_tasks(["humaneval"], folder=str(tmp_path))["humaneval"]
    (question,) = read_questions("humaneval", task, list_files([task.data]), None)
    assert question.prompts == (ROW["prompt"],)
    assert question.is_correct
    assert question.is_correct("    return 2 * x")
    assert not question.is_correct("    return 3 * x")
    assert not question.is_correct("    return double(x)")


def test_programs_run_only_if_the_user_allows_it(tiny_model_dir: Path, tmp_path: Path) -> None:
    (tmp_path / "humaneval.jsonl").write_text(json.dumps(ROW) + "\n")
    with pytest.raises(ConfigError, match=r"humaneval runs programs that the model has written\. Set allow_code=true"):
        raylm.evaluate({"model": str(tiny_model_dir), "tasks": "humaneval", "task_data": str(tmp_path)})
