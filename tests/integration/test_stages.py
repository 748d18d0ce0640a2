"""From SFT through a preempted DPO run to its use, every command means the same model."""

import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import raylm
from raylm.errors import ModelError
from tests.support import in_process
from tests.support.stages import configure_dpo, configure_sft

pytestmark = pytest.mark.integration

PREEMPTION = """
import signal
import raylm

class Preempt(raylm.Callback):
    def before_step(self, run):
        if run.step == 3:
            signal.raise_signal(signal.SIGTERM)
"""


@pytest.mark.slow
def test_all_commands_name_the_same_step(
    tiny_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.chdir(tmp_path)
    caplog.set_level("INFO", "raylm")

    def read_named_steps() -> set[str]:
        steps = set(re.findall(r"dpo \(step (\d+)\)", caplog.text))
        caplog.clear()
        return steps

    in_process.train(configure_sft(tiny_model_dir, tmp_path / "sft"))
    in_process.train(configure_dpo(tmp_path / "sft", tmp_path / "dpo"))
    Path("preempt.py").write_text(PREEMPTION)
    resume = ["dpo/config.yaml", "resume=auto", "max_steps=6", "callbacks=[preempt.py:Preempt]"]
    preempted = subprocess.run([sys.executable, "-m", "raylm.cli", "train", *resume], capture_output=True, text=True)
    assert preempted.returncode == -signal.SIGTERM, preempted.stderr

    before = raylm.evaluate("dpo", data="chats.jsonl", against=None)
    assert read_named_steps() == {"2"}
    raylm.chat("dpo", "Hello", max_tokens=2)
    assert "step 4" in caplog.text
    assert read_named_steps() == {"2"}
    with pytest.raises(ModelError) as raised:
        raylm.export_gguf("dpo", "dpo.gguf")
    assert raised.value.where == "dpo"

    in_process.train(configure_sft(tiny_model_dir, tmp_path / "sft"), ["overwrite=true", "max_steps=1"])
    assert in_process.train(Path("dpo/config.yaml"), ["resume=auto"]).exported_step == 6
    after = raylm.evaluate("dpo", data="chats.jsonl", against=None)
    assert read_named_steps() == {"6"}
    raylm.chat("dpo", "Hello", max_tokens=2)
    assert read_named_steps() == {"6"}
    raylm.export_gguf("dpo", "dpo.gguf")
    assert read_named_steps() == {"6"}
    assert after.results[-1].scores["dpo"] != before.results[-1].scores["dpo"]
