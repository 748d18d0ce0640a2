"""Every documented command goes through the real parser and configuration loader, and every documented Python call is
bound to its signature. Nothing is started."""

import argparse
import ast
import functools
import inspect
import json
import re
import runpy
import shlex
import textwrap
from collections.abc import Iterator
from pathlib import Path

import pytest

import raylm
from raylm.cli import entry, parse
from raylm.cli.arguments import find_class
from raylm.config.base import BaseConfig
from raylm.config.load import check_key, is_yaml_file, load_config
from raylm.config.names import qualify_name
from raylm.config.reference import COMMAND_CONFIGS
from raylm.config.serving import ServeConfig
from raylm.config.sweep import SweepConfig
from raylm.config.train import TrainConfig
from raylm.errors import ConfigError
from raylm.optim.checks import check_optimizer_use
from tests.cli.commands import iter_commands
from tests.e2e.documentation import ROOT, read_commands, read_files

PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").glob("*.md"))]
FOLDERS = ("examples", "jobs", "tune", "serve", "cluster")
SOURCES = sorted(file for name in FOLDERS for file in (ROOT / name).rglob("*") if file.suffix in (".py", ".yaml"))
COMMAND = re.compile(r"(?:^| -- +|/)raylm ?(?P<words>\b[a-z].*)")
STAND_INS = {
    "run.yaml": "{model: {path: m}, data: {train: d.jsonl}}",
    "config.yaml": "{model: {path: m}, data: {train: d.jsonl}}",
    "train.yaml": (ROOT / "examples/banking77/train.yaml").read_text(),
    "server.yaml": "{model: m}",
    "tools.yaml": "{model: m}",
    "axolotl.yaml": "{base_model: m}",
    "configs/deepspeed/zero3.json": '{"zero_optimization": {"stage": 3}}',
}
"""Files that the documentation mentions without showing them."""
REFUSED = {"raylm train axolotl.yaml": "is a configuration for Axolotl"}
"""Commands that are documented for their error."""
FUNCTIONS: dict[str, type[BaseConfig]] = {
    **COMMAND_CONFIGS,
    "plan": TrainConfig,
    "deploy": ServeConfig,
    "serve_ui": COMMAND_CONFIGS["ui"],
    "extend_vocabulary": COMMAND_CONFIGS["vocab extend"],
}


def list_commands() -> list[tuple[Path, str]]:
    """Returns the commands in code blocks, in running text, in the examples' comments, and in the help."""
    commands = list(iter_commands(entry._build_parser()))
    names = "|".join(command.prog for command in commands)
    lines = [(PAGES[0], command.get_default("example")) for command in commands]
    for page in PAGES:
        lines += [(page, part) for command in read_commands(page) for part in re.split(r" && +", command.line)]
        prose = " ".join(re.sub(r"```.*?```", "", page.read_text(), flags=re.DOTALL).split())
        lines += [(page, line) for line in re.findall(rf"`((?:{names}) (?!--)[^`]+)`", prose)]
    for file in SOURCES:
        text = re.sub(r"\\\n#?", " ", file.read_text())
        lines += [(file, line.strip()) for line in re.findall(rf"^#? *((?:ray job .*|{names}) .*)", text, re.MULTILINE)]
    found = [(file, COMMAND.search(line)) for file, line in lines if not line.startswith(("git ", "docker ", "cd "))]
    return list(dict.fromkeys((file, f"raylm {match['words']}") for file, match in found if match))


def list_calls() -> list[tuple[str, ast.Call]]:
    """Returns the calls of raylm's functions in the pages, the examples and the docstrings."""
    programs = [file.read_text() for file in SOURCES if file.suffix == ".py"]
    for page in PAGES:
        programs += re.findall(r"```python\n(.*?)```", page.read_text(), re.DOTALL)
        programs += re.findall(r"`(raylm\.\w+\([^`…]*\))`", page.read_text())
    cells = json.loads((ROOT / "examples/notebook.ipynb").read_text())["cells"]
    programs += ["".join(cell["source"]) for cell in cells if cell["cell_type"] == "code"]
    for name in filter(str.islower, raylm.__all__):
        programs.append(textwrap.dedent((inspect.getdoc(getattr(raylm, name)) or "").partition("\nExample:\n")[2]))
    nodes = [node for program in programs for node in ast.walk(ast.parse(program)) if isinstance(node, ast.Call)]
    calls = [(ast.unparse(node.func), node) for node in nodes]
    return [(name.removeprefix("raylm."), node) for name, node in calls if re.fullmatch(r"raylm\.[a-z_]+", name)]


@pytest.fixture(scope="module")
def shared_parser() -> Iterator[None]:
    """Builds the parser once instead of once per command."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(entry, "_build_parser", functools.cache(entry._build_parser))
        yield


@functools.cache
def read_shown_files(page: Path) -> dict[str, str]:
    """Returns the files that a page can refer to. Its own take precedence over other pages' files."""
    files = {name: text for other in PAGES for name, text in read_files(other).items()}
    return files | STAND_INS | read_files(page)


def check_command(line: str, page: Path, folder: Path) -> None:
    """Raises if a command wouldn't get past its parser and configuration. folder: the empty working directory."""
    for name in FOLDERS:
        (folder / name).symlink_to(ROOT / name)
    for name, text in read_shown_files(page).items():
        if name in line:
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_text(text)
    options = parse(shlex.split(line, comments=True)[1:])
    assert all(Path(path).exists() for path in re.findall(r"\bexamples/[\w./-]+", line))
    if "config_class" in options:
        check_settings(options)


def check_settings(options: argparse.Namespace) -> None:
    config_class = find_class(options.config_class)
    source = options.config
    if any(getattr(options, name, False) for name in ("status", "rollback", "delete")):
        source = "m"
    if config_class is SweepConfig and options.resume not in (None, "auto"):
        source = {"space": {"learning_rate": "suggested"}, "budget.trials": 1}
    if is_yaml_file(source) and str(source).startswith("runs/"):  # a run's own config.yaml
        source = {"model": "m", "data": "d.jsonl"}
    prompts = {"prompts": options.prompts} if options.prompts and "prompts" in config_class.model_fields else {}
    config = load_config(config_class, source, options.overrides, prompts)
    if isinstance(config, TrainConfig):
        check_optimizer_use(config)
    if isinstance(config, SweepConfig):
        for key in (*config.set, *config.space):
            check_key(TrainConfig, key, "sweep")


@pytest.mark.usefixtures("shared_parser")
@pytest.mark.parametrize(("page", "line"), list_commands(), ids=lambda value: getattr(value, "name", str(value)[:60]))
def test_a_documented_command_is_valid(page: Path, line: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    if line in REFUSED:
        with pytest.raises(ConfigError, match=REFUSED[line]):
            check_command(line, page, tmp_path)
    else:
        check_command(line, page, tmp_path)


@pytest.mark.parametrize(
    "line",
    [
        "raylm train unknown.yaml",
        "raylm train model.path=m",
        "raylm serve m prot=8080",
        "raylm evaluate m limit=3",
        "raylm generate m",
    ],
)
def test_a_wrong_command_fails_the_check(line: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ConfigError):
        check_command(line, PAGES[0], tmp_path)


def find_missing_files(line: str) -> list[str]:
    """Returns the datasets, configurations and programs that a command names but a fresh clone lacks."""
    paths = re.findall(r"[\w./-]+\.(?:csv|jsonl?|parquet|txt|yaml|py)\b", line)
    return [path for path in paths if not (ROOT / path).is_file()]


@pytest.mark.parametrize("page", ["README.md", "docs/getting-started.md"])
def test_a_newcomers_commands_need_only_files_that_we_ship(page: str) -> None:
    lines = [command.line for command in read_commands(ROOT / page)]
    assert any("data=examples/tickets.csv" in line for line in lines)
    assert not [path for line in lines for path in find_missing_files(line)]


def test_a_file_in_the_wrong_folder_counts_as_missing() -> None:
    assert find_missing_files("raylm train examples/tiny.yaml data=tickets.csv") == ["tickets.csv"]


def test_the_readme_starts_with_commands_from_getting_started() -> None:
    """test_wheel.py runs Getting started, which therefore covers the README's first screen too."""
    train, chat, *_ = (command for command in read_commands(ROOT / "README.md") if command.line.startswith("raylm "))
    assert {train, chat} <= set(read_commands(ROOT / "docs/getting-started.md"))


def test_the_readme_installs_as_the_guide_does() -> None:
    readme = (ROOT / "README.md").read_text()
    installs = set(re.findall(r"`((?:pip install|uv sync) [^`]+)`", readme))
    documented = {command.line.partition("#")[0].strip() for command in read_commands(ROOT / "docs/installation.md")}
    assert installs
    assert installs <= documented


def test_documented_programs_accept_their_arguments() -> None:
    text = "\n".join(file.read_text() for file in (*PAGES, *SOURCES)).replace("\\\n", " ")
    commands = re.findall(r"python ((?:jobs|serve)/\w+\.py)([^`\n]*)", text)
    assert commands
    for program, arguments in commands:
        runpy.run_path(str(ROOT / program))["parser"].parse_args(shlex.split(arguments, comments=True))


def test_documented_calls_fit_their_signatures() -> None:
    for name, call in list_calls():
        keywords = {keyword.arg: keyword.value for keyword in call.keywords if keyword.arg}
        bound = inspect.signature(getattr(raylm, name)).bind(*call.args, **keywords)
        keys = list(bound.arguments.get("settings", ()))
        for mapping in (bound.arguments.get("config"), bound.arguments.get("overrides")):
            keys += [ast.literal_eval(key) for key in getattr(mapping, "keys", ()) if key]
        for key in keys:
            check_key(FUNCTIONS[name], qualify_name(FUNCTIONS[name], key), ast.unparse(call))


def test_every_kind_of_source_is_searched() -> None:
    files = {file.name for file, _ in list_commands()}
    assert {"README.md", "troubleshooting.md", "cluster.md", "lisa_7b.yaml", "runtime_env.yaml"} <= files
    assert {"train", "chat", "serve", "sweep"} <= {name for name, _ in list_calls()}
