"""A command or Python program that a signal has stopped doesn't report success."""

import json
import signal
from functools import partial
from pathlib import Path

import pytest

import raylm
from raylm.cli import main
from raylm.runs.checkpoints.layout import find_newest_step
from raylm.training import run
from raylm.tuning.results import SweepResult

pytestmark = pytest.mark.integration

CALLBACK = """
import signal
import raylm

class Interrupt(raylm.Callback):
    def after_step(self, run, result):
        if run.step == 1:
            {action}
"""


@pytest.mark.parametrize(
    ("action", "number", "code"),
    [("signal.raise_signal(2)", 2, 130), ("signal.raise_signal(15)", 15, 143), ("run.stop('enough')", None, 0)],
)
def test_only_a_signal_changes_a_stopped_runs_exit_code(
    action: str, number: int | None, code: int, tiny_model_dir: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    data = tmp_path / "chats.csv"
    data.write_text("prompt,response\n" + "hello,yes\n" * 8)
    callback = tmp_path / f"interrupt_{code}.py"
    callback.write_text(CALLBACK.format(action=action))
    files = [f"data={data}", f"output={tmp_path}/run", f"callbacks=[{callback}:Interrupt]"]
    settings = ["method=full", "max_steps=9", "use_gpu=false", "export.enabled=false", "report_to=[]"]
    assert main(["train", str(tiny_model_dir), *files, *settings, "--json"]) == code
    result = json.loads(capsys.readouterr().out)
    assert result["signal"] == number
    assert result["stopped"]


@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 143)])
def test_a_signal_before_there_is_a_result_is_a_json_error(
    number: int, code: int, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("raylm.cli.training.start_or_resume_sweep", lambda *_, **__: signal.raise_signal(number))
    assert main(["sweep", "s.yaml", "--json"]) == code
    assert json.loads(capsys.readouterr().out)["error"]["kind"] == "Interrupted"


@pytest.mark.parametrize(("number", "ending"), [(2, KeyboardInterrupt()), (15, SystemExit(143))])
def test_a_signal_ends_a_program_after_the_checkpoint(
    number: int,
    ending: BaseException,
    tiny_model_dir: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr(run, "run_training", partial(run.run_training, owns_process=True))  # saves starting Ray
    data = tmp_path / "chats.csv"
    data.write_text("prompt,response\n" + "hello,yes\n" * 8)
    callback = tmp_path / f"signal_{number}.py"
    callback.write_text(CALLBACK.format(action=f"signal.raise_signal({number})"))
    settings = [f"callbacks=[{callback}:Interrupt]", "method=full", "max_steps=9", "report_to=[]"]
    with pytest.raises(type(ending)) as raised:
        raylm.train(tiny_model_dir, settings, data=data, output=tmp_path / "run")
    assert raised.value.args == ending.args
    assert 0 < find_newest_step(tmp_path / "run/checkpoints") < 9
    assert (tmp_path / "run/report.html").is_file()
    assert "resume" in caplog.messages[-1]


def test_an_interrupted_sweep_ends_its_program(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """tests/integration/test_sweeps.py interrupts a real sweep."""
    result = SweepResult("folder", "train/loss", "min", {}, "results.csv", interrupted=True, signal=2)
    monkeypatch.setattr("raylm.sdk.training.start_or_resume_sweep", lambda *_, **__: result)
    with pytest.raises(KeyboardInterrupt):
        raylm.sweep("s.yaml")
    assert "--resume folder" in caplog.messages[-1]
