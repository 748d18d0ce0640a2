"""Every command either works with a URI or refuses it."""

import json
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import get_args

import pytest
from pydantic import TypeAdapter, ValidationError

import raylm
from raylm.cli.entry import main
from raylm.config.base import BaseConfig
from raylm.config.load import load_config
from raylm.config.reference import COMMAND_CONFIGS
from raylm.config.serving import ServeConfig
from raylm.errors import ConfigError, ModelError
from raylm.inference.generate import check_generation
from raylm.serving.lora.store import AdapterStore
from raylm.serving.plan import plan_server
from raylm.storage.paths import parse_path
from raylm.training.resolve import resolve
from tests.support import in_process
from tests.support.conversations import PAIRS, write_conversations
from tests.support.settings import PLAIN_FULL
from tests.support.uploads import upload

BASE = "s3://data/base"
RUN = "s3://data/runs/one"
TAKE_URIS = {
    "train": "model.path lora.adapter objective.teacher rollout.rewards.path training.resume run.storage_path "
    "data.train.image_folder data.eval.image_folder "
    "data.train.path data.eval.path data.cache run.output",
    "sweep": "output",
    "serve": "model adapter adapters speculation.model "
    "models.model models.adapter models.adapters models.speculation.model",
    "chat": "model adapter speculation.model",
    "generate": "model adapter speculation.model data.path data.image_folder output",
    "score": "model data.path data.image_folder output",
    "evaluate": "model adapter speculation.model against tokenizer data.path data.image_folder rewards.path "
    "judge.model judge.adapter judge.speculation.model mistakes.output output",
    "ui": "models",
    "vocab extend": "model corpus.path corpus.image_folder output",
}
"""The path settings that accept a URI. A new one must either handle URIs or be a LocalPath."""
REFUSED = [
    "train s3://b/a.yaml",
    "train run.yaml data.template=s3://b/a.yaml",
    "train run.yaml deepspeed.config=s3://b/a.json",
    "train run.yaml training.callbacks=[s3://b/a.py:A]",
    "plan s3://b/a.yaml",
    "config show s3://b/a.yaml",
    "data preview s3://b/a.yaml",
    "data convert rows.json s3://b/a.jsonl",
    "sweep s3://b/a.yaml",
    "ui s3://b/a",
    "serve s3://b/a.yaml --dry-run",
    "serve model api_key_file=s3://b/a --dry-run",
    "generate model hello engine.tokenizer=s3://b/a",
    # What Path makes of a URI:
    "train run.yaml run.storage_path=s3:/b/a",
    "generate model hello output=s3:/b/a.jsonl",
    "export model --gguf s3:/b/a.gguf",
    "adapter merge adapter --output s3:/b/a",
    "report s3:/b/a",
    "runs s3:/b/a",
]


def find_sections(annotation: object) -> Iterator[type[BaseConfig]]:
    if isinstance(annotation, type) and issubclass(annotation, BaseConfig):
        yield annotation
    for argument in get_args(annotation):
        yield from find_sections(argument)


def refuses(annotation: object, path: str) -> bool:
    for value in (path, [path]):
        try:
            TypeAdapter(annotation).validate_python(value)
        except ValidationError as error:
            if "is a URI" in str(error):
                return True
    return False


def find_uri_settings(config_class: type[BaseConfig]) -> Iterator[str]:
    for name, field in config_class.model_fields.items():
        annotation = field.rebuild_annotation()
        if sections := list(find_sections(annotation)):
            yield from (f"{name}.{key}" for section in sections for key in find_uri_settings(section))
        elif refuses(annotation, "s3:/b/a") and not refuses(annotation, "s3://b/a"):
            yield name


def test_all_other_path_settings_refuse_uris() -> None:
    found = {command: set(find_uri_settings(config)) for command, config in COMMAND_CONFIGS.items()}
    assert found == {command: set(TAKE_URIS.get(command, "").split()) for command in COMMAND_CONFIGS}


@pytest.mark.parametrize("command", REFUSED)
def test_unsupported_uri_is_refused(
    command: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("run.yaml").write_text("model: {path: model}\ndata: {train: rows.json}")
    Path("sweep.yaml").write_text("base: run.yaml\nspace: {run.seed: [1, 2]}")
    assert main(shlex.split(command)) == 2
    assert "is a URI" in capsys.readouterr().err
    assert not list(tmp_path.rglob("s3*"))


def test_deploy_does_not_take_a_uri_s_options_for_a_setting(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["deploy", "s3://data/model?region=us-east-1", "no_such_setting=1"]) == 2
    assert "no_such_setting" in capsys.readouterr().err


def test_path_with_a_colon_is_no_uri() -> None:
    assert load_config(raylm.UiConfig, {"folder": "/runs/12:/a"}).folder == "/runs/12:/a"


@pytest.mark.slow
def test_run_is_trained_from_a_uri_and_used_on_another_machine(
    tiny_model_dir: Path,
    bucket: object,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    def run(command: str) -> str:
        assert main(shlex.split(command)) == 0
        return capsys.readouterr().out

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HF_HOME", str(tmp_path / "trainer"))
    upload(tiny_model_dir, BASE)
    write_conversations(tmp_path / "rows.json", PAIRS)
    settings = {
        **PLAIN_FULL,
        "model.path": BASE,
        "data": {"train": "rows.json", "eval_ratio": 0.4, "max_seq_len": 64, "system": "hello"},
        "run": {"output": "one", "storage_path": "s3://data/runs"},
        "training": {"method": "lora", "max_steps": 1, "global_batch_size": 1},
        "metrics.report_to": [],
    }
    in_process.train(settings)
    stored = parse_path(RUN)
    assert json.loads((stored / "adapter/adapter_config.json").read_text())["base_model_name_or_path"] == BASE
    assert f"path: {BASE}" in (stored / "config.yaml").read_text()

    monkeypatch.setenv("HF_HOME", str(tmp_path / "head"))
    served = load_config(
        ServeConfig, f"{RUN}/", {"speculation": {"method": "draft_model", "model": BASE}, "num_cpus": 1}
    )
    plan = plan_server(served)
    assert (plan.names, plan.models[0].args.model) == (["one"], f"{RUN}/export")
    assert str(tmp_path) not in plan.model_dump_json()
    assert AdapterStore("s3://data/runs").check("one", None, None) == 16
    generation = {
        "model": BASE,
        "adapter": f"{RUN}/adapter",
        "prompts": ["a"],
        "max_tokens": 4,
        "output": "s3://data/out.jsonl",
    }
    checked = check_generation(load_config(raylm.GenerateConfig, generation))
    assert (checked.config.model, checked.config.adapter, checked.config.system) == (BASE, f"{RUN}/adapter", "hello")
    with pytest.raises(ModelError, match="is already merged into"):
        check_generation(load_config(raylm.GenerateConfig, generation, {"model": RUN}))
    held_out = f"{RUN}/held-out.jsonl"
    with pytest.raises(ConfigError, match="is an input file"):
        check_generation(load_config(raylm.GenerateConfig, {"model": RUN, "data": held_out, "output": held_out}))
    student = {
        "run": {"output": "two", "storage_path": None},
        "lora.adapter": f"{RUN}/adapter",
        "objective": {"name": "distill", "teacher": RUN},
    }
    resolved = resolve(load_config(raylm.TrainConfig, settings, student))
    assert (resolved.config.objective.teacher, resolved.tokenizer.folder) == (f"{RUN}/export", BASE)
    assert f"{RUN}/export" in run("runs s3://data")
    assert run(f"runs --of {RUN}/adapter") == f"{RUN}  step 1\n"
    assert "⟦" in run(f"explain {RUN} --step 1")
    (stored / "events.jsonl").write_bytes((stored / "events.jsonl").read_bytes().splitlines(keepends=True)[0])
    assert run(f"report {RUN}") == f"{RUN}/report.html\n"
    assert ">unfinished<" in (stored / "report.html").read_text()
    assert not list((tmp_path / "head").rglob("*.safetensors"))

    result = raylm.evaluate({"model": RUN, "sample_completions": 1})
    assert "<h4>base</h4>" in (stored / "report.html").read_text()
    assert (stored / "raylm-evaluation.json").is_file()
    assert result.report.startswith(f"{RUN}/evals/report-")
    assert parse_path(result.report).is_file()
    assert set(result.rows_dataframe.model) == {"base", "one"}
    assert raylm.compare(*result.folders.values()).answers == result.answers
    assert list(result.folders) == ["base", "one"]
    assert {rows["one"].problem for rows in result.near_duplicates.rows.values()} == {""}
    assert raylm.merge_adapter(f"{RUN}/adapter", "merged").base == BASE
    assert in_process.train(settings, student).steps == 1
    (stored / "export/generation_config.json").write_bytes(b"{}")
    assert plan_server(served).models[0].version != plan.models[0].version
