"""What a plan remembers of the version before, and what a rollback restores. test_next_version.py uses real servers."""

import shutil
from pathlib import Path
from typing import Any

import pytest

from raylm.cluster.placement import Node
from raylm.config.load import load_config
from raylm.config.serving import ServeConfig
from raylm.errors import ServingError
from raylm.models.files.export_record import ExportRecord
from raylm.serving.deploy import _describe_version
from raylm.serving.plan import ServePlan, plan_server
from raylm.serving.rollback import plan_rollback
from raylm.serving.stored_plan import dump_plan, parse_plan
from raylm.serving.upgrade import check_upgrade
from tests.serving.in_process import serve_in_process

LATER = 4e9


@pytest.fixture(autouse=True)
def folder(served_model_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A working directory with the exports v1 and v2, and two API keys."""
    monkeypatch.chdir(tmp_path)
    for number in (1, 2):
        shutil.copytree(served_model_dir, f"v{number}")
        ExportRecord(step=10 * number).write(Path(f"v{number}"))
    for key in ("old", "new"):
        Path(f"{key}.key").write_text(f"{key}-s3cret")


def store(plan: ServePlan) -> ServePlan:
    return parse_plan(dump_plan(plan))


def deploy(running: ServePlan | None, command: str | dict[str, str]) -> ServePlan:
    """Returns the plan that the cluster then holds. The command is the model `m` and its settings, or name -> model."""
    if isinstance(command, str):
        model, *overrides = command.split()
        config = load_config(ServeConfig, model, ["name=m", *overrides])
    else:
        config = load_config(ServeConfig, {"models": [{"name": name, "model": path} for name, path in command.items()]})
    return store(plan_server(config, [Node({"CPU": 8})], running=running.models if running else ()))


def roll_back(running: ServePlan) -> ServePlan:
    return store(plan_rollback([running], time=LATER))


def list_steps(plan: ServePlan) -> list[tuple[int | None, int | None]]:
    return [(model.step, model.previous and model.previous.step) for model in plan.models]


@pytest.mark.parametrize(
    "change",
    [
        "",
        "api_key_file=new.key limits.max_concurrent=2",
        "aliases=[other] num_replicas=2 num_cpus=2",
        "engine.allowed_origins=[https://example.com] engine.limit_mm_per_prompt.image=1",
    ],
)
def test_changing_only_the_server_keeps_the_version_before(change: str) -> None:
    upgraded = deploy(deploy(None, "v1"), "v2")
    [before] = upgraded.models
    [after] = deploy(upgraded, f"v2 {change}").models
    assert list_steps(upgraded) == [(20, 10)]
    assert (after.deployed_at, after.previous) == (before.deployed_at, before.previous)


@pytest.mark.parametrize("change", ["template=chatml", "engine.override_generation_config.temperature=0"])
def test_new_generation_settings_are_a_version_that_can_be_taken_back(change: str) -> None:
    first = deploy(None, "v1")
    [restored] = roll_back(deploy(first, f"v1 {change}")).models
    assert (restored.args, restored.version) == (first.models[0].args, first.models[0].version)


@pytest.mark.needs_vllm
@pytest.mark.parametrize("gateway", ["auto", "always"])
def test_a_rollback_restores_the_model_and_its_defaults_behind_todays_keys_and_limits(gateway: str) -> None:
    temperature = "engine.override_generation_config.temperature"
    first = deploy(None, f"v1 gateway={gateway} api_key_file=old.key {temperature}=0.25 engine.allowed_origins=[*]")
    today = f"gateway={gateway} api_key_file=new.key limits.requests_per_minute=1 aliases=[other]"
    second = deploy(first, f"v2 {today} {temperature}=0.75")
    Path("new.key").unlink()
    restored = roll_back(second)
    with serve_in_process(restored) as server:
        codes = [server.complete(f"{key}-s3cret", model="other").status_code for key in ("old", "new", "new")]
        [engine] = server.engines
    assert codes == [401, 200, 429]
    assert (Path(engine.config.model_config.model).name, engine.requests[-1].sampling_params.temperature) == (
        "v1",
        0.25,
    )
    assert "allowed_origins" not in restored.models[0].args.engine
    Path("new.key").write_text("new-s3cret")
    again = deploy(restored, f"v1 {today} {temperature}=0.25")
    check_upgrade(restored, again)
    assert again.models[0].version == restored.models[0].version  # so deploying it by its path restarts nothing
    assert (list_steps(again), again.models[0].deployed_at) == ([(10, 20)], LATER)


def test_a_repeated_rollback_never_brings_the_rejected_version_back() -> None:
    second = deploy(deploy(None, "v1"), "v2")
    restored = roll_back(second)
    assert roll_back(restored) == plan_rollback([second, restored], time=LATER) == restored
    assert list_steps(roll_back(deploy(restored, "v1 api_key_file=new.key num_replicas=2"))) == [(10, 20)]
    assert list_steps(roll_back(deploy(restored, "v2"))) == [(10, 20)]


def test_a_plan_with_a_history_holds_no_key() -> None:
    second = deploy(deploy(None, "v1 api_key_file=old.key"), "v2 api_key_file=new.key")
    assert "s3cret" not in dump_plan(second)


def test_only_the_latest_upgrade_of_several_models_is_taken_back() -> None:
    first = deploy(None, {"a": "v1", "b": "v1"})
    third = deploy(deploy(first, {"a": "v2", "b": "v1"}), {"a": "v2", "b": "v2"})
    restored = roll_back(third)
    assert list_steps(restored) == [(20, 10), (10, 20)]
    assert restored.models[0] == third.models[0]
    with pytest.raises(ServingError, match="no earlier version of c"):
        roll_back(deploy(third, {"a": "v2", "b": "v2", "c": "v1"}))


@pytest.mark.parametrize("file", ["v1/generation_config.json", "chat.jinja", "polite/adapter_config.json"])
@pytest.mark.parametrize("change", [Path.unlink, lambda path: path.write_text(path.read_text() + "\n")])
def test_a_version_whose_files_have_changed_is_refused(file: str, change: Any, two_versions: Path) -> None:
    Path("chat.jinja").write_text("{{ messages }}")
    shutil.copytree(two_versions / "v1", "polite")
    second = deploy(deploy(None, "v1 engine.chat_template=chat.jinja adapter=polite"), "v2")
    assert roll_back(second).names == ["m", "m:polite"]
    change(Path(file))
    with pytest.raises(ServingError, match=r"v1: can't be restored.*have changed"):
        roll_back(second)


def test_a_model_that_was_overwritten_or_deleted_is_noticed() -> None:
    first = deploy(None, "v1")
    served = _describe_version(first.models[0])
    assert (served.path, served.step, served.has_changed()) == (str(Path("v1").absolute()), 10, False)
    ExportRecord(step=30).write(Path("v1"))
    second = deploy(first, "v1")
    assert (list_steps(second), served.has_changed()) == ([(30, 10)], True)
    with pytest.raises(ServingError, match="have changed"):
        roll_back(second)
    shutil.rmtree("v1")
    assert served.has_changed()
    with pytest.raises(ServingError, match="no such file or folder"):
        roll_back(second)


def test_a_first_version_or_an_unfinished_upgrade_is_not_taken_back() -> None:
    first = deploy(None, "v1")
    second = deploy(first, "v2")
    with pytest.raises(ServingError, match="no earlier version of m"):
        roll_back(first)
    with pytest.raises(ServingError, match="still in progress"):
        plan_rollback([second, deploy(second, "v1")], time=LATER)
