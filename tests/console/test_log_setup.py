"""tests/e2e/test_chain.py and test_jobs.py follow the log level into workers, tasks, trials and replicas."""

import json
import os
import subprocess
import sys

import pytest

import raylm
from raylm.cli.entry import main, parse
from raylm.errors import ConfigError

PROGRAM = """
import logging
import os
import raylm

logging.getLogger("raylm.data").debug("reading %s", "https://ann:planted-1@host/rows?signature=planted-2")
try:
    raise ValueError({"env_vars": {"HF_TOKEN": os.environ["HF_TOKEN"]}})
except ValueError:
    logging.getLogger("other").exception("s3://id:planted-3@bucket/rows failed")
"""


def test_debug_logs_reveal_no_secret() -> None:
    environment = os.environ | {"RAYLM_LOG_LEVEL": "DEBUG", "HF_TOKEN": "planted-4"}
    done = subprocess.run([sys.executable, "-c", PROGRAM], env=environment, capture_output=True, text=True, check=True)
    assert "DEBUG reading https://host/rows" in done.stderr
    assert "ValueError: {'env_vars': {'HF_TOKEN': '***'}}" in done.stderr
    assert "planted" not in done.stderr


@pytest.mark.parametrize(
    "line", ["--verbose train m", "train --verbose m", "train m verbose=true", "config --verbose explain seed"]
)
def test_verbose_can_stand_anywhere(line: str) -> None:
    assert parse(line.split()).verbose
    assert "verbose" not in parse([word for word in line.split() if "verbose" not in word])


def test_an_unknown_level_is_an_error(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setenv("RAYLM_LOG_LEVEL", "loud")
    assert main(["config", "explain", "seed", "--json"]) == 2
    assert json.loads(capsys.readouterr().out)["error"]["where"] == "RAYLM_LOG_LEVEL"
    with pytest.raises(ConfigError) as caught:
        raylm.train("model")
    assert caught.value.where == "RAYLM_LOG_LEVEL"
