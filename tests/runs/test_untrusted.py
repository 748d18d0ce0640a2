"""A run from someone else executes no code unless the person running the command allows it."""

import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import pyarrow as pa
import pytest
import ray.data.extensions
from pyarrow import feather
from starlette.testclient import TestClient

import raylm
from raylm.cli.entry import main
from raylm.config.ui import UiConfig
from raylm.data.problems import RowProblem
from raylm.data.templates.resolve import load_chat_template
from raylm.errors import DataError, RunDirError
from raylm.models.tokenizer import load_tokenizer
from raylm.reports.explain import _iterate_rollout_rows
from raylm.reports.run_report import write_run_report
from raylm.rollouts.collector import ROLLOUT_SCHEMA
from raylm.runs.run_dir import RunDir
from raylm.runs.untrusted import replace_model_trust
from raylm.storage.arrow_tables import decode_table, encode_table
from raylm.ui.app import create_app
from tests.support.in_process import train
from tests.trainer.support import make_config
from tests.ui.folders import write_run

CODE = """
from pathlib import Path
from transformers import PreTrainedTokenizerFast

Path({trace!r}).touch()

class Tokenizer(PreTrainedTokenizerFast):
    @classmethod
    def from_pretrained(cls, *args, **kwargs):
        Path({trace!r}).touch()
        return super().from_pretrained(*args, **kwargs)
"""


@pytest.fixture(scope="module")
def run(tiny_model_dir: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """A run whose tokenizer has its own code."""
    folder = tmp_path_factory.mktemp("untrusted")
    model = shutil.copytree(tiny_model_dir, folder / "model")
    (model / "own.py").write_text(CODE.format(trace=str(folder / "trace")))
    file = model / "tokenizer_config.json"
    classes = {"tokenizer_class": "Tokenizer", "auto_map": {"AutoTokenizer": [None, "own.Tokenizer"]}}
    file.write_text(json.dumps(json.loads(file.read_text()) | classes))
    (folder / "rows.jsonl").write_text("\n".join(json.dumps({"text": f"row {number}"}) for number in range(4)))
    overrides = ["model.trust_remote_code=true", "training.max_steps=1", f"data.train={folder}/rows.jsonl"]
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr("transformers.dynamic_module_utils.HF_MODULES_CACHE", str(folder / "modules"))
        patched.syspath_prepend(folder / "modules")
        train(make_config(model, folder / "run", *overrides, "export.enabled=true", f"data.eval={folder}/rows.jsonl"))
        yield folder / "run"


@pytest.fixture
def trace(run: Path) -> Path:
    """The file that the run's code creates."""
    (run.parent / "trace").unlink(missing_ok=True)
    return run.parent / "trace"


def test_views_reports_and_listings_run_no_code(run: Path, trace: Path) -> None:
    client = TestClient(create_app(UiConfig(folder=str(run.parent), read_only=True)))
    for view in ("runs", "run", "details", "curves", "compare", "chat"):
        assert client.get(f"/views/{view}?name=run&run=run").status_code == 200, view
    assert "needs the Python code" in client.get("/views/step?name=run&step=1").text
    assert "needs the Python code" in client.get("/views/outliers?name=run").text
    assert main(["report", str(run)]) == main(["runs", str(run.parent), "--settings"]) == 0
    assert not trace.exists()


def test_evaluating_and_planning_a_server_run_no_code(
    run: Path, trace: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    main(["evaluate", str(run), f"output={tmp_path}/evals", "sample_completions=0"])
    assert main(["serve", str(run), "--dry-run"]) == 0
    assert "--trust-remote-code" not in capsys.readouterr().out
    assert not trace.exists()


@pytest.mark.parametrize("command", ["explain", "export"])
def test_only_the_caller_can_allow_code(
    command: str, run: Path, trace: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    words = [command, str(run), "--step", "1"]
    assert main(words) == 2
    assert "--trust-remote-code" in capsys.readouterr().err
    with pytest.raises(RunDirError, match="trust_remote_code=True"):
        getattr(raylm, command)(run, step=1)
    assert not trace.exists()
    assert main([*words, "--trust-remote-code"]) == 0
    assert trace.exists()


def test_a_model_without_code_needs_no_permission_and_gets_none(tiny_model_dir: Path, tmp_path: Path) -> None:
    stored = make_config(tiny_model_dir, tmp_path, "model.trust_remote_code=true")
    assert not replace_model_trust(stored, RunDir(tmp_path), "export", trust_remote_code=False).model.trust_remote_code


@pytest.mark.parametrize("key", ["training.callbacks", "objective.function", "rollout.rewards"])
def test_named_code_is_not_imported_by_a_report(key: str, tmp_path: Path) -> None:
    (tmp_path / "own.py").write_text(CODE.format(trace=str(tmp_path / "trace")))
    name = f"{tmp_path}/own.py:Tokenizer"
    objective = "grpo" if key == "rollout.rewards" else "sft"
    run = write_run(tmp_path / "run", [1], {key: [name] if key.endswith("s") else name, "objective.name": objective})
    assert main(["report", str(run)]) == main(["runs", str(tmp_path), "--settings"]) == 0
    assert not (tmp_path / "trace").exists()


def test_rollouts_are_not_unpickled(tmp_path: Path) -> None:
    class Payload:
        def __reduce__(self) -> tuple[object, ...]:
            return Path.touch, (tmp_path / "trace",)

    run = RunDir(write_run(tmp_path / "run", [1]))
    run.rollouts.mkdir()
    file = run.rollouts / "batch-000000.feather"
    column = ray.data.extensions.ArrowPythonObjectArray.from_objects([Payload()])
    feather.write_feather(pa.table(dict.fromkeys(ROLLOUT_SCHEMA.names, column)), file)
    with pytest.raises(RunDirError, match="pickled"):
        write_run_report(run)
    with pytest.raises(RunDirError, match="pickled"):
        list(_iterate_rollout_rows(run.rollouts))
    assert not (tmp_path / "trace").exists()
    feather.read_table(file).to_pylist()  # the attack works on a plain reader
    assert (tmp_path / "trace").exists()


def test_a_chat_template_cannot_leave_its_sandbox(tiny_model_dir: Path, tmp_path: Path) -> None:

    tokenizer = load_tokenizer(str(tiny_model_dir))
    tokenizer.chat_template = f"{{{{ cycler.__init__.__globals__.os.mkdir('{tmp_path}/trace') }}}}"
    messages = [{"role": "user", "content": "a"}, {"role": "assistant", "content": "b"}]
    with pytest.raises(RowProblem, match="unsafe"):
        load_chat_template("auto", tokenizer, "model", {}).render({"messages": messages})
    assert not (tmp_path / "trace").exists()


def test_a_run_cannot_put_environment_variables_into_a_url(
    run: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("SECRET", "s3cret")
    copy = shutil.copytree(run, tmp_path / "run")
    for file in (copy / "config.yaml", copy / "attempts.jsonl"):
        file.write_text(file.read_text().replace(f"{run.parent}/rows", "http://127.0.0.1:1/$SECRET"))
    for command in ("explain", "export", "evaluate"):
        assert main([command, str(copy)]) == 2
        assert "can't use environment variables" in capsys.readouterr().err


def test_cached_tables_are_not_unpickled() -> None:
    column = ray.data.extensions.ArrowPythonObjectArray.from_objects([object()])
    with pytest.raises(DataError, match="pickled"):
        decode_table(encode_table(pa.table({"index": column})))
    plain = pa.table({"index": column.storage, "text": ["ray.data.arrow_pickled_object"]})
    assert decode_table(encode_table(plain)) == plain


def test_allowing_code_does_not_replace_the_export_to_publish(
    run: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The invalid repository name stops the command just before the upload."""
    copy = shutil.copytree(run, tmp_path / "run")
    exported = copy / "export/config.json"
    written_ns = exported.stat().st_mtime_ns
    words = ["export", str(copy), "--push", "not a name", "--trust-remote-code"]
    main(words)
    assert "cannot upload" in capsys.readouterr().err
    assert exported.stat().st_mtime_ns == written_ns
    shutil.rmtree(exported.parent)
    main(words)
    assert "cannot upload" in capsys.readouterr().err
    assert exported.is_file()
