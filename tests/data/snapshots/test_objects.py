"""Objects in the settings of a command become placeholders, and everything else stays as it is."""

import subprocess
import sys
from pathlib import Path
from typing import Any

import datasets
import pandas as pd
import pytest
from pydantic import ValidationError

import raylm
from raylm.config.data import DataConfig
from raylm.config.load import load_config
from raylm.config.train import TrainConfig
from raylm.data.snapshots.objects import load_with_objects
from raylm.errors import ConfigError, RaylmError

ROWS = [{"prompt": "who?", "response": "me"}]
FRAME = pd.DataFrame(ROWS)
BASE = {"model.path": "m"}


def test_objects_mix_with_paths_and_keep_their_settings() -> None:
    weighted = {"path": FRAME, "weight": 2}
    data = {"train": [ROWS, "a.jsonl", weighted], "eval": [FRAME, {"path": ROWS, "name": "mine"}]}
    loaded = load_with_objects(TrainConfig, {**BASE, "data": data})
    config = loaded.with_paths({item: f"/{item.name}.jsonl" for item in loaded.objects})
    paths = [(source.path, source.weight) for source in config.data.train]
    assert paths == [("/train-0.jsonl", 1), ("a.jsonl", 1), ("/train-2.jsonl", 2)]
    assert config.data.eval_names == ("eval-0", "mine")
    assert "date" not in config.data.model_fields_set  # a resumed run would otherwise change its date
    assert weighted["path"] is FRAME


def test_an_override_replaces_an_object_also_in_a_config_object() -> None:
    assert not load_with_objects(TrainConfig, {**BASE, "data.train": FRAME}, ["data.train=a.jsonl"]).objects
    for config in ({**BASE, "data.train": FRAME}, load_config(TrainConfig, {**BASE, "data.train": "a.jsonl"})):
        (item,) = load_with_objects(TrainConfig, config, {"data": {"train": ROWS}}).objects
        assert item.value is ROWS


@pytest.mark.parametrize(
    ("value", "num_objects"),
    [
        ([{"path": "a.jsonl"}, {"path": "chats", "weight": 2}], 0),
        ([{"path": "main.py", "text": "print()"}], 1),
        ([{"text": "a"}, {"text": "b"}], 1),
        ({"path": [{"path": "package.json", "text": "{}"}]}, 1),
        ([{"path": ROWS}, {"path": FRAME}], 2),
    ],
)
def test_a_list_of_dicts_is_rows_or_datasets(value: Any, num_objects: int) -> None:
    assert len(load_with_objects(TrainConfig, BASE, {"data.train": value}).objects) == num_objects


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ([{"paht": "a.jsonl"}], r"unknown key data.train.0.paht. Did you mean path\?"),
        ({"file": "a.jsonl"}, "unknown key data.train.file"),
        ([{"path": "chats", "wieght": 2}], r"Did you mean weight\?"),
        ([{"path": FRAME, "wieght": 2}], r"Did you mean weight\?"),
        ([{"path": "a.jsonl", "kind": "alpaca"}], "unknown key data.train.0.kind"),
        (datasets.DatasetDict(test=None), r"data.train.0: has the splits test. Choose one, such as dataset\['test'\]"),
        (["a.jsonl", {"path": datasets.IterableDatasetDict(a=None)}], "data.train.1: has the splits a"),
    ],
)
def test_mistakes_are_not_taken_for_rows(value: Any, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        load_with_objects(TrainConfig, BASE, {"data.train": value})


@pytest.mark.parametrize("path", ["s3://bucket/chats", "a.txt", "data/*"])
def test_an_unknown_key_next_to_a_path_is_named_in_files_and_on_the_command_line(path: str) -> None:
    with pytest.raises(ConfigError, match=r"unknown key data\.train\.0\.subset"):
        load_with_objects(TrainConfig, BASE, [f"data.train=[{{path: '{path}', subset: x}}]"])


@pytest.mark.parametrize("value", [FRAME, 2 * ROWS, ["a.jsonl", FRAME], {"path": FRAME}])
def test_a_config_object_refuses_objects(value: Any) -> None:
    with pytest.raises(ValidationError, match=r"cannot hold a .* instead"):
        DataConfig(train=value)


@pytest.mark.parametrize(
    "space", [{"data.train": {"choice": [FRAME, FRAME]}}, {"data": {"eval": [{"choice": ["a.jsonl", ROWS]}]}}]
)
def test_a_search_space_refuses_objects(space: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match=r"space.data[.\w]*: a search space cannot use Python objects"):
        raylm.sweep({"base": BASE, "space": space, "search": "grid"})


@pytest.mark.parametrize("command", ["train", "plan", "sweep", "generate", "score", "evaluate", "extend"])
def test_a_missing_model_is_found_before_a_row_is_read(command: str, tmp_path: Path) -> None:
    def fail() -> Any:
        yield pytest.fail("The dataset was executed.")

    rows = datasets.IterableDataset.from_generator(fail)
    model = str(tmp_path / "no-such-model")
    output = str(tmp_path / "out.jsonl")
    training = {"model.path": model, "data.train": rows}
    inference = {"model": model, "data": rows, "output": output}
    space = {"run.seed": {"choice": [1]}}
    calls = {
        "train": lambda: raylm.train(training, {"run.output": output}),
        "plan": lambda: raylm.plan(training),
        "sweep": lambda: raylm.sweep({"base": training, "output": output, "search": "grid", "space": space}),
        "generate": lambda: raylm.generate(inference),
        "score": lambda: raylm.score(inference),
        "evaluate": lambda: raylm.evaluate(inference),
        "extend": lambda: raylm.extend_vocabulary({"model": model, "corpus": rows, "size": 1, "output": output}),
    }
    with pytest.raises(RaylmError, match="no-such-model"):
        calls[command]()
    assert not list(tmp_path.iterdir())


def test_paths_need_no_library_of_objects() -> None:
    code = """
import sys
from raylm.config.train import TrainConfig
from raylm.data.snapshots import folders, objects
loaded = objects.load_with_objects(TrainConfig, {"model.path": "m", "data.train": ["a.jsonl"]})
with folders.snapshot_temporarily(loaded):
    assert not {"ray", "pandas", "datasets", "pyarrow", "numpy"} & sys.modules.keys()
"""
    subprocess.run([sys.executable, "-c", code], check=True)
