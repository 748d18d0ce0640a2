"""The JSON Schemas are current, accept every YAML file of the repository, and refuse what raylm refuses."""

import json
import re
from functools import cache
from pathlib import Path
from typing import Any

import pytest
import yaml
from jsonschema import Draft202012Validator
from referencing import Registry, Resource

from raylm.cli import main
from raylm.config.base import read_scalars
from raylm.config.load import dump_yaml, load_config
from raylm.config.reference import COMMAND_CONFIGS
from raylm.config.yaml_files import UniqueKeyLoader
from raylm.errors import ConfigError
from raylm.schemas import list_schemas, locate_schema
from raylm.schemas.build import build_schemas

ROOT = Path(__file__).parents[2]
FOLDERS = ("cluster", "examples", "jobs", "raylm", "serve", "tune")
FILES = sorted(path.relative_to(ROOT) for folder in FOLDERS for path in (ROOT / folder).rglob("*.yaml"))
PRESETS = Path("raylm/data/templates/presets.yaml")
OF_OTHERS = ("cluster", "raylm/cluster/dashboard_home", "raylm/config/migration/keys.yaml", PRESETS)
"""Files of Kubernetes and `ray up` (tests/cluster/test_manifests.py), and tables that only raylm itself writes."""


def parse(text: str) -> Any:
    """Reads YAML 1.2, as editors do: 2e-4 is a number."""
    return read_scalars(yaml.load(text, UniqueKeyLoader), {Any})  # noqa: S506


@cache
def read_schemas() -> Registry:
    files = [locate_schema(kind) for kind in list_schemas()]
    return Registry().with_resources(
        (file.name, Resource.from_contents(json.loads(file.read_text()))) for file in files
    )


def list_errors(kind: str, content: object) -> list[str]:
    validator = Draft202012Validator({"$ref": f"{kind}.json"}, registry=read_schemas())
    return [f"{error.json_path}: {error.message}" for error in validator.iter_errors(content)]


def test_the_files_are_current(request: pytest.FixtureRequest) -> None:
    texts = {kind: json.dumps(schema, indent=1, ensure_ascii=False) + "\n" for kind, schema in build_schemas().items()}
    if request.config.getoption("--write-docs"):
        for kind, text in texts.items():
            locate_schema(kind).write_text(text, encoding="utf-8")
    written = {kind: locate_schema(kind).read_text(encoding="utf-8") for kind in list_schemas()}
    stale = [kind for kind in texts | written if texts.get(kind) != written.get(kind)]
    assert not stale, "run: pytest tests/schemas --write-docs"


def test_each_yaml_file_names_its_schema_and_is_valid() -> None:
    files = [file for file in FILES if not any(map(file.is_relative_to, OF_OTHERS))]
    assert len(files) > 30
    for file in files:
        text = (ROOT / file).read_text(encoding="utf-8")
        named = re.match(r"# yaml-language-server: \$schema=(.+)", text)
        assert named, file
        schema = (ROOT / file.parent / named[1]).resolve()
        assert schema == locate_schema(schema.stem).resolve(), file
        assert list_errors(schema.stem, parse(text)) == [], file


def test_the_presets_and_the_application_of_kuberay_are_valid() -> None:
    for name, preset in parse((ROOT / PRESETS).read_text(encoding="utf-8")).items():
        assert list_errors("template", preset) == [], name
    service = yaml.safe_load((ROOT / "cluster/kuberay/serve.yaml").read_text(encoding="utf-8"))
    assert list_errors("ray-serve", parse(service["spec"]["serveConfigV2"])) == []


RUN = "model: {path: m}\ndata.train: d.jsonl\n"
SWEEP = "base: run.yaml\nbudget: {trials: 2}\n"
SHORT = "model: org/m\ndata: examples/tickets.csv\neval_ratio: 0.1\noutput: runs/tickets\nmethod: lisa\nnum_epochs: 2\n"
CASES = [
    ("train", SHORT, "lisa", "liza"),
    ("train", SHORT, "method", "metod"),
    ("train", SHORT, "org/m", "[a, b]"),
    ("train", SHORT, "num_epochs: 2", "num_epochs: two"),
    ("train", SHORT + "optimizer: lion\nresume: true", "optimizer", "name"),
    ("train", SHORT + "report_to: wandb\nwandb.entity: me\nnum_workers: 2", "entity", "entiti"),
    ("train", SHORT + "rope: linear\nrope.factor: 2", "linear", "straight"),
    ("train", "model: m\ndata: {path: hf://openai/gsm8k, config: main, split: train}", "split", "part"),
    ("train", "model: m\ndata: [a.csv, b.csv]\nstrategy: deepspeed\ndeepspeed: {stage: 3}", "stage", "stag"),
    (
        "sweep",
        "model: m\ndata: d.csv\nmethod: lora\ntrials: 2\nspace: {rank: {choice: [4, 8]}}",
        "trials: 2",
        "trials: two",
    ),
    ("sweep", SWEEP + "space: {learning_rate: suggested}\nnum_workers: 2", "workers: 2", "workers: [1, 2]"),
    ("serve", "model: m\nspeculation: eagle3\nspeculation.model: d\nprecision: bf16", "bf16", "bf17"),
    ("serve", "model: m\ntensor_parallel_size: 2\nmax_seq_len: 512", "512", "5"),
    ("train", RUN + "optimizer.learning_rate: 2e-4", "optimizer.learning_rate", "optimizer.learning_rat"),
    ("train", RUN + "training: {method: lora}", "lora", "lorra"),
    ("train", RUN + "data: {max_seq_len: 8}", "8", "7"),
    ("train", RUN + "data: {eval: [a.csv, {path: b.csv, name: b}]}", "path: b.csv, ", ""),
    ("train", RUN + "metrics: {report_to: [wandb], wandb.entity: me}", "entity", "entiti"),
    ("train", RUN + "metrics: {report_to: wandb, tags: a}", "wandb", "wand"),
    ("train", SHORT + "report_to: none", "none", "non"),
    ("train", RUN + "lora: {target_modules: q_proj, trainable_token_indices: 7}", "7", "x"),
    ("sweep", SWEEP + "space: {learning_rate: [1.0e-3, 1.0e-2]}", "1.0e-2", "suggested"),
    ("sweep", SWEEP + "space: {lora.rank: {choice: 4}}", "choice", "integers"),
    ("sweep", SWEEP + "space: {lora.rank: {choice: [4, 8]}}\nsearch: optuna", "optuna", "optima"),
    ("sweep", SWEEP + "space: {optimizer: {learning_rate: suggested}}", "suggested", "0.1"),
    ("sweep", SWEEP + "space: {lora.rank: [{integers: [4, 8]}]}", "[4, 8]", "[4]"),
    ("serve", "model: m\nlimits: none\nnum_replicas: [0, 2]", "[0, 2]", "0"),
    ("serve", "models: [{model: m, aliases: [a]}]\nlimits: {max_concurrent: none}", "aliases", "alias"),
    ("evaluate", "model: m\ntasks: arc_easy", "tasks", "task"),
]
"""Kind, a valid file, and a replacement that makes it invalid."""


@pytest.mark.parametrize(("kind", "text", "old", "new"), CASES)
def test_the_schema_agrees_with_raylm(kind: str, text: str, old: str, new: str, tmp_path: Path) -> None:
    file = tmp_path / "config.yaml"
    file.write_text(text)
    resolved = dump_yaml(load_config(COMMAND_CONFIGS[kind], file))
    assert list_errors(kind, parse(text)) == []
    assert list_errors(kind, parse(resolved)) == []

    file.write_text(text.replace(old, new))
    with pytest.raises(ConfigError):
        load_config(COMMAND_CONFIGS[kind], file)
    assert list_errors(kind, parse(file.read_text()))


@pytest.mark.parametrize(
    ("kind", "text", "old", "new"),
    [
        ("sweep", "base: {training.max_steps: 3}", "3", "many"),
        ("sweep", "base: {model: m, data: d, method: lora}", "lora", "lorra"),
        ("sweep", "set: {method: lora}", "lora", "lorra"),
        ("sweep", "set: {training: {max_steps: 3}}", "max_steps", "steps"),
        ("sweep", "set: {training.max_steps: 3}", "max_steps", "steps"),
        ("sweep", "space: {lora.rank: {choice: [4]}}", "rank", "rang"),
        ("api-keys", "- {name: alice, key: s3cret, requests_per_minute: 5}", "5", "0"),
        ("template", "base: chatml\nstrip: true", "chatml", "chatlm"),
        ("ray-serve", "applications: [{import_path: 'raylm.serving:build_app', args: {model: m}}]", "model", "modl"),
    ],
)
def test_inner_settings_are_checked(kind: str, text: str, old: str, new: str) -> None:
    assert list_errors(kind, parse(text)) == []
    assert list_errors(kind, parse(text.replace(old, new)))


def test_the_command_prints_the_line_for_an_editor(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["config", "schema", "train"]) == 0
    path = capsys.readouterr().out.strip().removeprefix("# yaml-language-server: $schema=")
    assert "optimizer.learning_rate" in json.loads(Path(path).read_text())["properties"]
