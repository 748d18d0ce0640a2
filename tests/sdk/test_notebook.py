"""raylm in a real kernel of Jupyter."""

import sys
from pathlib import Path

import nbformat
import pytest
from nbclient import NotebookClient

ROOT = Path(__file__).parents[2]


@pytest.fixture(autouse=True)
def kernel_environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The kernel is this Python with this raylm, and has none of the user's settings."""
    for name in ("IPYTHONDIR", "JUPYTER_DATA_DIR"):
        monkeypatch.setenv(name, str(tmp_path / name))
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=":")


def execute(notebook: nbformat.NotebookNode, folder: Path) -> list[nbformat.NotebookNode]:
    """Runs a notebook in a folder, and returns its cells with code."""
    NotebookClient(notebook, resources={"metadata": {"path": str(folder)}}).execute()
    nbformat.write(notebook, folder / "executed.ipynb")
    return [cell for cell in notebook.cells if cell.cell_type == "code"]


def read_output(cell: nbformat.NotebookNode, kind: str) -> str:
    outputs = [output for output in cell.outputs if output.output_type == kind]
    return "\n".join(output.text if kind == "stream" else output.data["text/plain"] for output in outputs)


@pytest.mark.integration
def test_progress_replaces_one_output_and_an_error_is_one_line(tmp_path: Path) -> None:
    code = """
import logging
import threading
from raylm.console.progress import ProgressLines, show_progress
from raylm.utils.display import ProgressLine
from raylm.sdk.calls import shows_log

num_calls = 0
is_shown = threading.Event()

def get_lines():
    global num_calls
    num_calls += 1
    is_shown.set()
    return ProgressLines("calls", [ProgressLine(f"call {num_calls}"), ProgressLine("second line")])

with show_progress(get_lines):
    is_shown.wait()
    shows_log(logging.getLogger("raylm").info)("a lasting line")
num_calls
"""
    mistake = nbformat.v4.new_code_cell("import raylm\nraylm.train('no.yaml')", metadata={"tags": ["raises-exception"]})
    cell, failed = execute(nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(code), mistake]), tmp_path)
    num_calls = int(read_output(cell, "execute_result"))
    assert num_calls >= 2
    assert read_output(cell, "display_data") == f"a lasting line\ncall {num_calls}\nsecond line"
    assert read_output(cell, "stream") == ""
    (line,) = failed.outputs[0].traceback
    assert line.startswith("ConfigError: no.yaml: there is no such file.")
