"""A name is not its content: whatever a setting names, other content gives the command another fingerprint."""

import json
import os
import re
import shutil
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
from pydantic import BaseModel
from safetensors.torch import load_file, save_file

import raylm
from raylm.cluster.placement import Node
from raylm.config.base import BaseConfig, collect_types
from raylm.config.load import load_config
from raylm.config.names import find_section_class
from raylm.config.reference import COMMAND_CONFIGS
from raylm.config.serving import ServeConfig
from raylm.config.train import TrainConfig
from raylm.data.detection.resolve import SourceFile
from raylm.data.files.readers import ReadOptions
from raylm.errors import RunDirError
from raylm.evaluation.measuring.cache import CacheEntry
from raylm.inference.answers import AnswerReader
from raylm.inference.fingerprint import fingerprint_inference
from raylm.inference.result_log import ResultLog
from raylm.runs.fingerprint import File, Model, fingerprint_content
from raylm.serving.lora.checks import open_adapter_store
from raylm.serving.plan import plan_server
from tests.serving.lora.support import build_adapter
from tests.support.fake_hub import FakeHub

pytestmark = pytest.mark.integration

COMMIT = "a" * 40
CODE = """
import identity_helper
from raylm.trainer.callbacks.base import Callback

def run(completions=(), **_):
    return completions

class Hook(Callback):
    pass
"""
FILES = {
    "identity_code.py": CODE,
    "identity_helper.py": "LIMIT = 1\n",
    "rows.jsonl": '{"prompt": "a 1", "completion": "b"}\n',
    "other.jsonl": '{"prompt": "a 1", "completion": "c"}\n',
    "pairs.jsonl": '{"prompt": "a 1", "chosen": "b", "rejected": "c"}\n',
    "template.yaml": 'user: "U1 {content}"\nheader: "A "\nend: "{eos}"\n',
    "chat.jinja": "1 {{ messages }}",
    "key": "secret-1",
    "zero.json": '{"zero_optimization": {"stage": 1}}',
    "tasks.yaml": 'tasks: {own: {data: rows.jsonl, prompt: "1 {{ prompt }}", answer: completion}}',
    "folder.yaml": 'tasks: {own: {data: rows.jsonl, prompt: "{{ prompt }}", answer: completion}}',
}


@dataclass(frozen=True)
class Row:
    """A setting of a command, a value, and the file that changes. others: further settings that the case needs."""

    command: str
    setting: str
    value: Any
    changed: str
    others: dict[str, Any] = field(default_factory=dict)


WEIGHTS = "model/model.safetensors"
SECOND = "second/model.safetensors"
ADAPTER = "adapters/polite/adapter_model.safetensors"
HELPER = "identity_helper.py"
FUNCTION = "identity_code.py:run"
HUB = "hub/models--org--tiny/refs/main"
GRPO = {"objective.name": "grpo", "rollout.rewards": "second"}
JUDGED = {"against": "second", "judge.model": "model"}
ROWS = [
    Row("train", "model.path", "model", WEIGHTS, {"training.method": "lora"}),
    Row("train", "model.path", "org/tiny", HUB, {"training.method": "lora"}),
    Row("train", "data.train", "rows.json*", "rows.jsonl"),
    Row("train", "data.eval", "other.jsonl", "other.jsonl"),
    Row("train", "data.template", "template.yaml", "template.yaml"),
    Row("train", "training.callbacks", ["identity_code.py:Hook"], HELPER),
    Row("train", "objective.function", FUNCTION, HELPER),
    Row("train", "optimizer.name", FUNCTION, HELPER, {"optimizer.learning_rate": 0.01}),
    Row("train", "objective.teacher", "second", SECOND, {"objective.name": "distill"}),
    Row("train", "rollout.rewards", FUNCTION, HELPER, GRPO),
    Row("train", "rollout.rewards", "second", SECOND, GRPO),
    Row("train", "rollout.environment", FUNCTION, HELPER, GRPO),
    Row("train", "rollout.agent", FUNCTION, HELPER, GRPO),
    Row(
        "train",
        "lora.adapter",
        "adapters/polite",
        ADAPTER,
        {"training.method": "lora", "objective.name": "dpo", "data.train": "pairs.jsonl"},
    ),
    Row("train", "deepspeed.config", "zero.json", "zero.json", {"training.strategy": "deepspeed"}),
    Row("serve", "model", "model", WEIGHTS),
    Row("serve", "model", "org/tiny", HUB),
    Row("serve", "speculation.model", "second", SECOND, {"speculation.method": "draft_model"}),
    Row("serve", "adapter", "adapters/polite", ADAPTER),
    Row("serve", "adapters", "adapters", ADAPTER),
    Row("serve", "api_key_file", "key", "key"),
    Row("serve", "template", "template.yaml", "template.yaml"),
    Row("serve", "engine", {"chat_template": "chat.jinja"}, "chat.jinja"),
    Row("serve", "engine", {"tokenizer": "second"}, "second/tokenizer_config.json"),
    Row("serve", "engine", {"speculative_config": {"model": "second"}}, SECOND),
    Row("serve", "engine", {"middleware": ["identity_code.run"]}, HELPER),
    Row("generate", "model", "model", WEIGHTS),
    Row("generate", "model", "org/tiny", HUB),
    Row("generate", "adapter", "adapters/polite", ADAPTER),
    Row("generate", "data", "rows.json*", "rows.jsonl"),
    Row("generate", "template", "template.yaml", "template.yaml"),
    Row("generate", "engine", {"tokenizer": "second"}, "second/tokenizer_config.json"),
    Row("score", "model", "second", SECOND),
    Row("score", "data", "rows.jsonl", "rows.jsonl"),
    Row("score", "template", "template.yaml", "template.yaml"),
    Row("evaluate", "model", "model", WEIGHTS),
    Row("evaluate", "model", "org/tiny", HUB),
    Row("evaluate", "against", "second", SECOND),
    Row("evaluate", "data", "rows.jsonl", "rows.jsonl"),
    Row("evaluate", "template", "template.yaml", "template.yaml"),
    Row("evaluate", "tasks", "tasks.yaml", "tasks.yaml", {"data": []}),
    Row("evaluate", "task_data", ".", "rows.jsonl", {"data": [], "tasks": "folder.yaml"}),
    Row("evaluate", "adapter", "adapters/polite", ADAPTER, {"against": None}),
    Row("evaluate", "engine", {"tokenizer": "second"}, "second/tokenizer_config.json", {"metrics": "chrf"}),
    Row("evaluate", "judge.model", "model", WEIGHTS, JUDGED),
    Row("evaluate", "judge.adapter", "adapters/polite", ADAPTER, JUDGED),
    Row("evaluate", "judge.template", "template.yaml", "template.yaml", JUDGED),
    Row("evaluate", "judge.engine", {"tokenizer": "second"}, "second/tokenizer_config.json", JUDGED),
]
WITHOUT_ROW = {
    "is written": "output mistakes.output run.output run.storage_path data.cache metrics.mlflow.tracking_uri",
    "names no content": "cluster.address cluster_address host route_prefix proxy api_key_env data.on_bad_row "
    "metrics.report_to allowed_hosts resume against_api_key_env data.encoding encoding data.separator separator",
    "belongs to another setting": "model.revision objective.teacher_revision revision",
    "only makes generation faster": "speculation.model",
    "is compared with the identity of the run that it names": "training.resume",
    "is read at every start, and no result is reused": "evaluation.tasks evaluation.task_data",
    "is read by the proxy, which has no version": "tls_cert_file tls_key_file",
    "belongs to a server, whose finished results are never reused": "tokenizer",
    "is never cached": "rewards",
    "has the settings of a single model": "models",
}
"""Reason -> settings that look as if they named content, and need no row."""
SETTINGS: dict[str, dict[str, Any]] = {
    "train": {"training.method": "full", "model.path": "model", "data.train": "rows.jsonl"},
    "serve": {"model": "model"},
    "generate": {"model": "model", "data": "rows.jsonl", "max_tokens": 4},
    "score": {"model": "second", "data": "rows.jsonl"},
    "evaluate": {"model": "model", "data": "rows.jsonl"},
}


@pytest.fixture(scope="module")
def originals(served_model_dir: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with everything that the rows name. `second` is a reward model if a row needs one."""
    folder = tmp_path_factory.mktemp("originals")
    for name in ("model", "second", *(f"hub/models--org--tiny/snapshots/{c}" for c in (COMMIT, "b" * 40))):
        shutil.copytree(served_model_dir, folder / name)
    build_adapter(folder / "adapters/polite", served_model_dir, seed=1)
    for name, text in {**FILES, HUB: COMMIT}.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(text)
    return folder


class _Opened(BaseException):
    """Ends a command when it has its fingerprint."""


def fingerprint_results(command: str, settings: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> Any:
    """Returns the fingerprint with which a command opens its results. With `against`, that of this model."""

    def stop(_: ResultLog, output: str, run: dict[str, Any], **__: Any) -> None:
        raise _Opened(run)

    def stop_evaluation(_: CacheEntry[Any], parent: Path, value_type: Any, *key: object) -> None:
        raise _Opened(key)

    monkeypatch.setattr(ResultLog, "__init__", stop)
    monkeypatch.setattr(CacheEntry, "__init__", stop_evaluation)
    if "judge.model" in settings:  # without any answers, the judge's entry is the first
        monkeypatch.setattr("raylm.evaluation.run.measure_models", lambda *_: [{"rows-judged": []}] * 2)
    run: Callable[..., Any] = getattr(raylm, command)
    with pytest.raises(_Opened) as opened:
        run(load_config(COMMAND_CONFIGS[command], settings))
    return opened.value.args[0]


def fingerprint_training(settings: dict[str, Any]) -> Any:
    from raylm.training.resolve import resolve
    from raylm.training.resume.fingerprint import fingerprint_inputs

    run = resolve(load_config(TrainConfig, settings))
    files = [fingerprint_content(file) for file in (*run.train_files, *run.eval_files)]
    return fingerprint_inputs(run.config), run.code, files, run.config.deepspeed


def fingerprint_server(settings: dict[str, Any]) -> Any:
    """A replica loads another version of an adapter without a restart."""
    [model] = plan_server(load_config(ServeConfig, settings), [Node({"CPU": 2})]).models
    root = open_adapter_store(model.args)
    return model.version, root and root.read_version("polite")


def change(file: Path, *, everywhere: bool) -> None:
    """Changes a file as little as possible. It keeps its size and, unless it is an adapter, its time.

    Args:
        everywhere: Whether all weights change, as in a training, or only the last number of one.
    """
    before = file.stat()
    if file.suffix == ".safetensors":
        tensors = {name: tensor.clone() for name, tensor in load_file(file).items()}
        largest = max(tensors.values(), key=lambda tensor: tensor.numel())
        for tensor in tensors.values() if everywhere else [largest.view(-1)[-1:]]:
            tensor += 1
        save_file(tensors, file, {"format": "pt"})
    elif file.name == "main":
        file.write_text("b" * 40)
    elif "1" in file.read_text():
        file.write_text(file.read_text().replace("1", "2", 1))
    else:
        file.write_text(file.read_text() + "\n")
    seconds_later = 1 if file.name.startswith("adapter") else 0
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns + seconds_later * 10**9))


@pytest.mark.parametrize("row", ROWS, ids=lambda row: f"{row.command}-{row.setting}-{row.changed}")
def test_other_content_has_another_fingerprint(
    row: Row, originals: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from huggingface_hub import constants

    shutil.copytree(originals, tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "hub"))
    if row.command == "score":
        config = json.loads(Path("second/config.json").read_text())
        config |= {"architectures": ["LlamaForSequenceClassification"], "num_labels": 1}
        Path("second/config.json").write_text(json.dumps(config))
    settings = {**SETTINGS[row.command], **row.others, row.setting: row.value}

    def get_fingerprint() -> Any:
        if row.command == "train":
            return fingerprint_training(settings)
        if row.command == "serve":
            return fingerprint_server(settings)
        return fingerprint_results(row.command, settings, monkeypatch)

    before = get_fingerprint()
    assert get_fingerprint() == before
    change(Path(row.changed), everywhere=row.command == "train")
    assert get_fingerprint() != before


@pytest.mark.parametrize(("first", "second"), [(COMMIT, None), (None, COMMIT)])
def test_an_unknown_version_is_no_change(tmp_path: Path, first: str | None, second: str | None) -> None:
    def open_results(commit: str | None, start: int = 0) -> ResultLog:
        file = SourceFile(f"hf://org/name/rows?revision={commit or ''}", options=ReadOptions(start))
        return ResultLog(str(tmp_path / "answers.jsonl"), fingerprint_inference(BaseConfig(), [], [file]))

    reader = AnswerReader(raylm.GenerateConfig(model="m", prompts=["a"]))
    line = {"finish_reason": "stop", "prompt_tokens": 1, "completion_tokens": 1}
    with open_results(first) as results:
        results.add(reader.build_batch(0, 0, [line], 2))
    with pytest.raises(RunDirError, match="hf://org/name/rows"):
        open_results(second, start=1)
    with open_results(second) as results:
        assert results.list_finished_ranges(0) == [(0, 1)]
        results.add(reader.build_batch(0, 1, [line], 2))
        results.finish([0])
    with open_results(COMMIT) as results:
        assert results.is_finished == (first == COMMIT)
        if not results.is_finished:
            results.add(reader.build_batch(0, 0, [line], 2))
    with pytest.raises(RunDirError, match="rows has changed"):
        open_results("b" * 40)


def test_an_evaluation_identifies_a_hub_dataset_by_its_rows(
    hub: FakeHub, tiny_model_dir: Path, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.chdir(tmp_path)

    def get_fingerprint(text: bytes, readme: bytes) -> Any:
        hub.commit({"test.txt": text, "README.md": readme})
        return fingerprint_results("evaluate", {"model": str(tiny_model_dir), "data": "hf://org/rows"}, monkeypatch)

    before = get_fingerprint(b"a", b"old")
    assert get_fingerprint(b"a", b"new") == before
    assert get_fingerprint(b"b", b"new") != before


@pytest.mark.parametrize("name", ["tekken.json", "params.json", "pytorch_model.bin", "2_Dense/model.safetensors"])
def test_files_of_other_formats_belong_to_a_model(name: str, tiny_model_dir: Path, tmp_path: Path) -> None:
    folder = shutil.copytree(tiny_model_dir, tmp_path / "model")
    (folder / name).parent.mkdir(exist_ok=True)
    (folder / name).write_text("1")
    before = fingerprint_content(Model(str(folder)))
    (folder / "notes.json").write_text("1")
    assert fingerprint_content(Model(str(folder))) == before
    (folder / name).write_text("2")
    assert fingerprint_content(Model(str(folder))) != before


def test_a_large_file_is_read_again_if_a_copy_has_kept_its_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HF_HOME", str(tmp_path))
    file = tmp_path / "large"
    with file.open("wb") as stream:
        stream.truncate(40 * 2**20)
    before = fingerprint_content(File(str(file)))
    status = file.stat()
    with file.open("r+b") as stream:
        stream.write(b"1")
    os.utime(file, ns=(status.st_atime_ns, status.st_mtime_ns))
    assert fingerprint_content(File(str(file))) != before


def settings_that_name_content(section: type[BaseModel], prefix: str = "") -> Iterator[str]:
    """Yields the dotted keys whose type or description is that of a file, folder or address."""
    for name, setting in section.model_fields.items():
        inner = find_section_class(setting.annotation)
        types = collect_types(setting.annotation)
        words = f"{name.replace('_', ' ')} {setting.description}"
        is_location = "_expand" in f"{setting.annotation} {setting.metadata}"
        if inner and types.isdisjoint((list, tuple)):
            yield from settings_that_name_content(inner, f"{prefix}{name}.")
        elif inner:
            yield from [prefix + name] if any(settings_that_name_content(inner)) else []
        elif is_location or (str in types and re.search(r"(?i)\b(file|folder|director|path|hub|address|url)", words)):
            yield prefix + name


@pytest.mark.parametrize("command", SETTINGS)
def test_each_setting_that_names_content_has_a_row(command: str) -> None:
    known = {row.setting for row in ROWS if row.command == command}
    known |= {setting for settings in WITHOUT_ROW.values() for setting in settings.split()}
    known |= {f"judge.{setting}" for settings in WITHOUT_ROW.values() for setting in settings.split()}
    missing = set(settings_that_name_content(COMMAND_CONFIGS[command])) - known
    assert not missing, (
        "Pass them to raylm.runs.fingerprint.fingerprint_content, and add them to ROWS. Or add them to WITHOUT_ROW."
    )
