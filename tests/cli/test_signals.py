"""A command that a signal has stopped doesn't report success."""

import json
import signal
from pathlib import Path

import pytest

from raylm.cli import main

pytestmark = pytest.mark.lengthy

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
    monkeypatch.setattr("raylm.sweep", lambda *_, **__: signal.raise_signal(number))
    assert main(["sweep", "s.yaml", "--json"]) == code
    assert json.loads(capsys.readouterr().out)["error"]["kind"] == "Interrupted"
