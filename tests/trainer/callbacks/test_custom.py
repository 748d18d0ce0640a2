"""Callbacks of users: the example of docs/training.md, on one and on two ranks."""

import re
import threading
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from raylm.config.train import TrainConfig
from raylm.data.snapshots.objects import load_with_objects
from raylm.errors import ConfigError
from raylm.runs.checkpoints.layout import list_checkpoints
from raylm.trainer.callbacks.load import load_callback
from raylm.training.callbacks import Callback, add_callbacks
from raylm.training.resolve import make_paths_absolute
from tests.support.ranks import Ranks, train_rank
from tests.trainer.support import Rows, make_config, read_stop_reason, run_in_process

ROWS = Rows()
DOCS = Path(__file__).parents[3] / "docs" / "training.md"


@pytest.fixture
def example(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """The example file of docs/training.md in the current folder. Here, it stops a run after the first step."""
    monkeypatch.chdir(tmp_path)
    found = re.search(r"```python\n# (my_callbacks\.py)\n(.*?)```", DOCS.read_text(), re.DOTALL)
    assert found is not None
    Path(found[1]).write_text(found[2].replace("< 0.5", "< 1e9"))
    return f"training.callbacks=[{found[1]}:StopAtLoss]"


def _check_stopped(lines: list[dict[str, Any]], config: TrainConfig) -> None:
    run_dir = Path(config.run.output)
    assert [line["step"] for line in lines if "my/perplexity" in line] == [1]
    assert [path.name for path in list_checkpoints(run_dir / "checkpoints")] == ["step-00000001"]
    assert read_stop_reason(run_dir) == "the loss is below 0.5"
    assert (run_dir / "export" / "model.safetensors").is_file()


def test_a_callback_logs_a_metric_and_stops_the_run(tiny_model_dir: Path, tmp_path: Path, example: str) -> None:
    config = make_paths_absolute(make_config(tiny_model_dir, tmp_path / "run", example, "export.enabled=true"))
    _check_stopped(run_in_process(config, ROWS, ends_attempt=True), config)


class StopOnLastRank(Callback):
    """Counts its calls, and stops the run on the last rank only."""

    def __init__(self) -> None:
        self.calls: list[str] = []

    def start(self, run: Any) -> None:
        self.calls.append("start")

    def before_step(self, run: Any) -> None:
        self.calls.append(f"before {run.step} of {len(run.micro_batches)}")

    def after_step(self, run: Any, result: Any) -> None:
        self.calls.append(f"after {result.step}")
        if run.strategy.rank == run.strategy.world_size - 1 and result.step == 2:
            run.stop("seen enough")

    def save(self, run: Any) -> None:
        self.calls.append("save")

    def close(self, run: Any) -> None:
        (run.job.run_dir.path / f"calls-{run.strategy.rank}").write_text("\n".join(self.calls))


def test_all_ranks_stop_if_one_asks(pool: Ranks, tiny_model_dir: Path, tmp_path: Path, example: str) -> None:
    common = ("cluster.num_workers=2", "export.enabled=true")
    config = make_paths_absolute(make_config(tiny_model_dir, tmp_path / "example", *common, example))
    train = partial(train_rank, ends_attempt=True)
    _check_stopped(pool.run(2, train, config, ROWS)[0], config)
    setting = f"training.callbacks=['{__name__}:StopOnLastRank']"
    pool.run(2, train, make_config(tiny_model_dir, tmp_path / "last", *common, setting), ROWS)
    calls = ["start", "before 0 of 3", "after 1", "before 1 of 2", "after 2", "save"]
    assert [(tmp_path / "last" / f"calls-{rank}").read_text().split("\n") for rank in (0, 1)] == [calls, calls]
    assert read_stop_reason(tmp_path / "last") == "a callback on another rank requested it"


class Broken(Callback):
    def after_step(self, run: Any, result: Any) -> None:
        raise ValueError("no luck")


def test_an_error_names_the_callback(tiny_model_dir: Path, tmp_path: Path) -> None:
    config = make_config(tiny_model_dir, tmp_path, f"training.callbacks=['{__name__}:Broken']")
    with pytest.raises(ValueError, match="no luck") as caught:
        run_in_process(config, ROWS)
    assert caught.value.__notes__ == ["Raised by your callback Broken.after_step."]


class NeedsArgument(Callback):
    def __init__(self, limit: float) -> None: ...


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("none.py:A", "cannot load none.py:A: .*No such file"),
        ("no_such_package:A", "No module named 'no_such_package'"),
        (f"{__name__}:Other", "no attribute 'Other'"),
        (f"{__name__}:ROWS", "is not a function or class"),
        (f"{__name__}:make_config", "is not a subclass of raylm.training.callbacks.Callback"),
        (f"{__file__}:Other", "does not exist"),
        (f"{__name__}:NeedsArgument", "missing 1 required .* 'limit'. Use .* without required arguments"),
        ("StopAtLoss", "Use file.py:Name or package.module:Name"),
    ],
)
def test_a_wrong_name_is_refused(name: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        load_callback(name)


def test_the_argument_callbacks_adds_to_the_setting() -> None:
    loaded = load_with_objects(TrainConfig, {"model.path": "m", "data.train": "d", "training.callbacks": ["a.py:B"]})
    callback = StopOnLastRank()
    first, second = add_callbacks(loaded, [callback]).config.training.callbacks
    assert first == "a.py:B"
    assert load_callback(second) is callback
    stored = load_with_objects(TrainConfig, loaded.config, {"training.callbacks": [first, str(second)]})
    _, again = add_callbacks(stored, callback).config.training.callbacks
    assert load_callback(again) is callback
    callback.lock = threading.Lock()  # type: ignore[attr-defined]
    with pytest.raises(ConfigError, match=r"StopOnLastRank cannot be sent to the workers: .*lock"):
        add_callbacks(loaded, [callback])
