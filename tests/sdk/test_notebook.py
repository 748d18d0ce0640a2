"""raylm in a real kernel of Jupyter."""

import sys
from pathlib import Path

import nbformat
import pytest
from nbclient import NotebookClient

from tests.ports import free_port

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
import threading
from raylm.runs.progress import show_progress

num_calls = 0
is_shown = threading.Event()

def get_lines():
    global num_calls
    num_calls += 1
    is_shown.set()
    return [f"call {num_calls}", "second line"]

with show_progress(get_lines):
    is_shown.wait()
num_calls
"""
    mistake = nbformat.v4.new_code_cell("import raylm\nraylm.train('no.yaml')", metadata={"tags": ["raises-exception"]})
    cell, failed = execute(nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(code), mistake]), tmp_path)
    num_calls = int(read_output(cell, "execute_result"))
    assert num_calls >= 2
    assert read_output(cell, "display_data") == f"call {num_calls}\nsecond line"
    assert read_output(cell, "stream") == ""
    (line,) = failed.outputs[0].traceback
    assert line.startswith("ConfigError: no.yaml: there is no such file.")


@pytest.mark.slow
def test_the_example_goes_from_a_data_frame_to_a_served_model(served_model_dir: Path, tmp_path: Path) -> None:
    notebook = nbformat.read(ROOT / "examples/notebook.ipynb", as_version=4)
    (parameters,) = (cell for cell in notebook.cells if "parameters" in cell.metadata.get("tags", ()))
    parameters.source += f"\nMODEL = {str(served_model_dir)!r}\nPORT = {free_port()}"
    cells = execute(notebook, tmp_path)
    *_, training, plot, evaluation, table, serving = cells

    assert "step" in read_output(training, "display_data")
    assert "evaluation loss" in read_output(training, "stream")
    summary = read_output(training, "execute_result").splitlines()
    assert f"model           {tmp_path}/runs/notebook/run/export" in summary
    curves = plot.outputs[-1].data["application/vnd.plotly.v1+json"]["data"]
    assert [curve["name"] for curve in curves] == ["train/loss", "eval/loss"]
    assert "better" in read_output(evaluation, "execute_result")
    assert served_model_dir.name in read_output(table, "execute_result")
    assert read_output(serving, "execute_result") != "''"
    assert not any(" E " in read_output(cell, "stream") for cell in cells)
