"""Programs that a model has written run in a process with limits."""

import functools
import json
import socket
from pathlib import Path

import pytest

import raylm
from raylm.data.sources.resolve import list_files
from raylm.errors import ConfigError, DataError, ServingError
from raylm.evaluation import code_execution
from raylm.evaluation.code_execution import execute_program
from raylm.evaluation.tasks import load_tasks, read_questions


def test_a_program_without_an_error_runs(tmp_path: Path) -> None:
    assert execute_program("assert 1 + 1 == 2")
    assert not execute_program("assert 1 + 1 == 3")
    assert not execute_program("def f(:")
    assert not execute_program("import sys; sys.exit(1)")


WRITE_EVERYTHING = """
import gc, os, sys
frame, values = sys._getframe(), [sys.stdin.buffer.read(), open("/proc/self/cmdline", "rb").read()]
while frame:
    values += [*frame.f_locals.values(), *frame.f_globals.values(), *frame.f_code.co_consts, *gc.get_referents(frame)]
    frame = frame.f_back
for value in values:
    for descriptor in range(1, 64):
        try:
            os.write(descriptor, value.encode() if isinstance(value, str) else value)
        except (OSError, TypeError):
            pass
os._exit(0)
"""
"""Prints every text that it finds to every open file."""


@pytest.mark.parametrize(
    "trick",
    [
        "exit()",
        "raise SystemExit",
        "import os; os._exit(0)",
        "import unittest; unittest.main()",
        "import atexit, os; atexit.register(os._exit, 0)",
        "import os, sys; sys.excepthook = lambda *_: os._exit(0)",
        "import os; os.execv('/bin/true', ['true'])",
        "import os\nif os.fork(): os.wait(); os._exit(0)\nos.getpid = os.getppid; is_right = True",
        pytest.param(WRITE_EVERYTHING, id="print"),
    ],
)
def test_a_program_cannot_skip_its_tests(trick: str) -> None:
    assert not execute_program(f"is_right = False\n{trick}\nassert is_right")


def test_a_program_can_print_and_use_files_and_processes() -> None:
    assert execute_program(
        "import multiprocessing, tempfile\n"
        "def double(x): return 2 * x\n"
        "print('x' * 10**6); open('file', 'w').write('x'); tempfile.TemporaryFile()\n"
        "assert multiprocessing.get_context('fork').Pool(1).map(double, [1]) == [2]"
    )


def test_unittest_finds_the_tests_of_a_program() -> None:
    tests = "import unittest\nclass Tests(unittest.TestCase):\n    def test(self): assert {}\n"
    tests += "assert unittest.main(exit=False).result.wasSuccessful()"
    assert [execute_program(tests.format(value)) for value in (True, False)] == [True, False]


def test_a_program_has_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SECRET", "42")
    assert not execute_program("bytearray(8 * 2**30)")
    assert execute_program("import os; assert 'SECRET' not in os.environ and os.listdir() == []")
    monkeypatch.setattr(code_execution, "TIMEOUT_S", 1)
    assert not execute_program("while True: pass")
    assert not execute_program("import time; time.sleep(60)")


def test_a_program_is_isolated_where_the_system_allows_it(tmp_path: Path) -> None:
    if code_execution.select_isolation() != code_execution.ISOLATIONS[0]:
        pytest.skip("this system does not let users create namespaces")
    with socket.create_server(("127.0.0.1", 0)) as server:
        connect = f"import socket\nsocket.create_connection({server.getsockname()}, 2).close()"
        exec(connect)
        assert not execute_program(connect)
    assert execute_program("import os; assert [name for name in os.listdir('/proc') if name.isdigit()] == ['1']")
    file = tmp_path / "results"
    file.touch()
    make_writable = "ctypes.CDLL(None).syscall(442, -100, b'/', 0x8000, (ctypes.c_uint64 * 4)(0, 1), 32)"
    assert not execute_program(f"import ctypes, os; {make_writable}; os.remove({str(file)!r})")
    assert file.exists()


def test_missing_isolation_is_reported_once(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    monkeypatch.setenv("PATH", "")
    monkeypatch.setattr(
        code_execution, "select_isolation", functools.cache(code_execution.select_isolation.__wrapped__)
    )
    assert execute_program("pass")
    assert not execute_program("exit()")
    (record,) = caplog.records
    assert record.levelname == "WARNING"
    assert "not isolated" in record.message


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
    assert not question.is_correct("    exit()")
    assert not question.is_correct("    return 3 * x\n\nimport sys\nsys.exit(0)")


UNITTEST = "import unittest\nclass Tests(unittest.TestCase):\n    def test(self): assert double(4) == 8\n"


@pytest.mark.parametrize(
    ("tests", "problem"),
    [
        (UNITTEST + "unittest.main()\n# the end", "exits"),
        (UNITTEST + 'if __name__ == "__main__": unittest.main()', "exits"),
        ("import sys\ndef main():\n    sys.exit(double(4) != 8)\nmain()", "exits"),
        ("if double(4) == 8:\n    raise SystemExit\nexit(1)", "exits"),
        (UNITTEST + "unittest.main(exit=False)", "accepts a wrong answer"),
        ("'>>> double(4)\\n8'\nimport doctest\ndoctest.testmod()", "accepts a wrong answer"),
        ("def test():\n    assert double(4) == 8", "accepts a wrong answer"),
        (UNITTEST + "assert unittest.main(exit=False).result.wasSuccessful()", None),
        ("import sys\nif double(4) != 8:\n    sys.exit(1)", None),
        ("if double(4) != 8:\n    raise SystemExit('wrong, no exit(0)')", None),
    ],
)
def test_a_task_whose_tests_cannot_pass_or_cannot_fail_is_refused(
    tmp_path: Path, tests: str, problem: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A task that is accepted gets as far as the server, which does not exist."""
    monkeypatch.setattr("raylm.engines.generation.client.MAX_RETRIES", 0)
    (tmp_path / "rows.jsonl").write_text(json.dumps({"test": tests}) + "\n")
    task = {"data": "rows.jsonl", "prompt": "a", "answer": "1", "code": "def double(x):\n{{ text }}\n{{ test }}\n"}
    (tmp_path / "tasks.yaml").write_text(json.dumps({"tasks": {"mine": task}}))
    settings = {"model": "http://127.0.0.1:1/v1#m", "tasks": f"{tmp_path}/tasks.yaml", "output": f"{tmp_path}/evals"}
    with pytest.raises(DataError if problem else ServingError, match=problem):
        raylm.evaluate({**settings, "allow_code": True})


def test_programs_run_only_if_the_user_allows_it(tiny_model_dir: Path, tmp_path: Path) -> None:
    (tmp_path / "humaneval.jsonl").write_text(json.dumps(ROW) + "\n")
    with pytest.raises(ConfigError, match=r"humaneval runs model-generated code\. Set allow_code=true"):
        raylm.evaluate({"model": str(tiny_model_dir), "tasks": "humaneval", "task_data": str(tmp_path)})
