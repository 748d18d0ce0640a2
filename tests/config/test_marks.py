"""A setting says on its own field whether it names code or a path."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated

import pytest

from raylm.config.base import BaseConfig, LocalPath, Mark, NamesCode, collect_types
from raylm.config.load import load_config
from raylm.config.names import find_section_class, list_marked
from raylm.config.train import TrainConfig
from raylm.errors import ConfigError
from raylm.runs import changes
from raylm.runs.recording import dump_stored_settings
from raylm.training.checks.cluster import list_worker_inputs
from raylm.training.resolve import check_settings, make_inputs_absolute
from raylm.training.resume.fingerprint import digest_code

REQUIRED = {"model.path": "m", "data.train": "d"}
MARKED = {
    Mark.TEXT: "",
    Mark.NEWLINES: "data.template",
    Mark.CODE: (
        "training.callbacks objective.function optimizer.name rollout.rewards.*.path rollout.environment rollout.agent"
    ),
    Mark.OR_BUILT_IN: "optimizer.name",
    Mark.OWN_CHECK: "rollout.rewards.*.path rollout.environment rollout.agent",
    Mark.PATH: (
        "rollout.rewards.*.path lora.adapter evaluation.task_data data.train.*.image_folder data.eval.*.image_folder"
    ),
    Mark.MODEL: "model.path objective.teacher rollout.rewards.*.path",
    Mark.ADAPTER: "lora.adapter",
    Mark.DATASET: "data.train.*.path data.eval.*.path",
    Mark.CHECKPOINT: "training.resume",
    Mark.YAML: "data.template evaluation.tasks",
    Mark.ENGINE: "rollout.engine",
}
UNMARKED = {
    "outputs": "run.output run.storage_path data.cache metrics.mlflow.tracking_uri",
    "replaced by its content when loaded": "deepspeed.config",
    "only the description mentions a file": (
        "data.train.format data.eval.format "
        "data.train.config data.train.split data.eval.config data.eval.split data.eval.name data.on_bad_row "
        "data.encoding data.train.encoding data.eval.encoding data.separator metrics.report_to"
    ),
}


class Plugin(BaseConfig):
    hook: NamesCode[LocalPath] | None = None
    table: Annotated[LocalPath | None, Mark.PATH] = None


class WithPlugins(TrainConfig):
    plugins: tuple[Plugin, ...] = ()


class Forgetful(BaseConfig):
    table: LocalPath | None = None
    vocabulary_file: str = ""
    hook: Annotated[str, Mark.PATH] = ""
    """A function (`file.py:name`)."""


def find_unmarked(section: type[BaseConfig]) -> Iterator[str]:
    """Yields the settings whose name, type or description suggests a mark that they lack."""
    for name, field in section.model_fields.items():
        words = f"{name.replace('_', ' ')} {field.description}"
        is_location = "_expand_variables" in str(field.rebuild_annotation())
        mentions_file = str in collect_types(field.annotation) and re.search(
            r"(?i)\b(file|folder|dir|directory|path)s?\b", words
        )
        if inner := find_section_class(field.annotation):
            yield from (f"{name}.{key}" for key in find_unmarked(inner))
        elif re.search(r"\.py:|module:", words):
            if name not in list_marked(section, Mark.CODE):
                yield name
        elif (is_location or mentions_file) and name not in list_marked(section, ~Mark(0)):
            yield name


@pytest.mark.parametrize("mark", Mark)
def test_the_marked_settings(mark: Mark) -> None:
    assert set(list_marked(TrainConfig, mark)) == set(MARKED[mark].split())


def test_a_setting_that_looks_like_code_or_a_path_has_a_mark() -> None:
    assert list(find_unmarked(Forgetful)) == list(Forgetful.model_fields)
    assert set(find_unmarked(TrainConfig)) == {key for keys in UNMARKED.values() for key in keys.split()}


def test_a_new_setting_needs_only_its_mark(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(changes, "TrainConfig", WithPlugins)
    code = tmp_path / "plugin.py"
    code.write_text("def run(): ...")
    table = tmp_path / "table.csv"
    table.touch()
    plugins = [{"hook": "plugin.py:run"}, {"table": "table.csv"}]
    config = make_inputs_absolute(load_config(WithPlugins, REQUIRED, {"plugins": plugins}))
    stored = dump_stored_settings(config)
    assert stored["plugins"] == [{"hook": f"{code}:run", "table": None}, {"hook": None, "table": str(table)}]
    assert changes.normalize_settings(stored)["plugins"][0]["hook"] == "plugin.py:run"
    assert list_worker_inputs(config) == [str(table), str(code)]
    before = digest_code(config)["plugins"]
    code.write_text("def run(): return 1")
    assert digest_code(config)["plugins"] != before
    code.unlink()
    with pytest.raises(ConfigError, match="plugins: cannot load"):
        check_settings(config)


def test_making_paths_absolute_sets_no_other_setting() -> None:
    config = load_config(TrainConfig, REQUIRED)
    assert make_inputs_absolute(config).model_dump(exclude_unset=True) == config.model_dump(exclude_unset=True)
