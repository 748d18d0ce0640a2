"""No command opens storage that only a stranger's model, run or sweep names."""

import json
import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import pytest

import raylm
from raylm.cli.entry import main
from raylm.errors import ModelError, RaylmError, RunDirError
from raylm.evaluation.display import page
from raylm.models.files.export_record import RECORD_FILE
from raylm.reports.run_evaluation import read_run_evaluation
from raylm.runs.attempts import ATTEMPTS_FILE
from raylm.runs.resolve import resolve_model
from raylm.runs.run_dir import CONFIG_FILE, RunDir
from raylm.storage.endpoints import TRUSTED_VARIABLE
from raylm.tuning.trials import Trial, write_trial
from tests.support import in_process
from tests.support.hostile_urls import HOSTILE_URLS, ONE_OF_EACH, watch_storage
from tests.support.stages import configure_sft
from tests.tuning.support import make_trial_configs

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def trained(tiny_model_dir: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    output = tmp_path_factory.mktemp("stranger") / "run"
    settings = configure_sft(tiny_model_dir, output)
    validation = shutil.copy(settings["data.train"], output.with_name("validation.jsonl"))
    in_process.train({**settings, "data.eval": str(validation)})
    RunDir(output).snapshots.delete_kept_rows()  # so that commands open the dataset
    return output


@pytest.fixture
def run(trained: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return shutil.copytree(trained, tmp_path / "run")


def edit_json(file: Path, **changes: object) -> None:
    file.write_text(json.dumps(json.loads(file.read_text()) | changes) + "\n")


def replace_everywhere(run: Path, old: Path, url: str) -> None:
    for file in (run / CONFIG_FILE, run / ATTEMPTS_FILE, run / "adapter/adapter_config.json"):
        file.write_text(file.read_text().replace(str(old), url))


def test_resolving_follows_no_hostile_record_base_or_ancestor(
    run: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    opened = watch_storage(monkeypatch)
    adapter = shutil.copytree(run / "adapter", tmp_path / "downloads/adapter")
    settings = json.loads((run / ATTEMPTS_FILE).read_text())["settings"]
    for url in [*HOSTILE_URLS[::7], "http://stranger.example#model"]:
        edit_json(adapter / RECORD_FILE, run=url)
        edit_json(adapter / "adapter_config.json", base_model_name_or_path=url)
        settings["model"]["path"] = url
        edit_json(run / ATTEMPTS_FILE, settings=settings, ancestors=[{"location": url, "started": 1}])
        assert resolve_model(str(adapter)).base is None
        model = resolve_model(str(run))
        assert (model.base, model.ancestors[1].is_gone) == (None, True)
    assert opened == []


def test_a_records_run_is_only_a_name(run: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    opened = watch_storage(monkeypatch)
    model = shutil.copytree(run / "export", tmp_path / "model")
    edit_json(model / RECORD_FILE, run="s3://strangers-bucket/run")
    assert resolve_model(str(model)).ancestors[0].location == str(run)
    assert opened == []


def _evaluate(run: Path, **settings: object) -> object:
    return raylm.evaluate(run, output=run.with_name("evaluation"), sample_completions=0, **settings)


@pytest.mark.parametrize("url", ONE_OF_EACH)
@pytest.mark.parametrize(
    ("replaced", "command", "error_class"),
    [
        ("model", raylm.export, RunDirError),
        ("model", raylm.explain, RunDirError),
        ("model", _evaluate, RunDirError),
        ("model", lambda run: raylm.merge_adapter(run, "merged"), ModelError),
        ("model", lambda run: raylm.chat(run / "adapter", "Hello"), ModelError),
        ("chats.jsonl", raylm.explain, RunDirError),
        ("validation.jsonl", _evaluate, RunDirError),
    ],
)
def test_a_command_refuses_what_it_would_have_to_open(
    run: Path,
    trained: Path,
    tiny_model_dir: Path,
    monkeypatch: pytest.MonkeyPatch,
    url: str,
    replaced: str,
    command: Callable[[Path], object],
    error_class: type[RaylmError],
) -> None:
    opened = watch_storage(monkeypatch)
    replace_everywhere(run, tiny_model_dir if replaced == "model" else trained.with_name(replaced), url)
    with pytest.raises(error_class) as raised:
        command(run)
    assert raised.value.where.startswith(str(run))
    assert opened == []
    monkeypatch.setenv(TRUSTED_VARIABLE, url)
    with suppress(RaylmError):
        command(run)
    assert url in opened


def test_commands_that_can_do_without_the_training_data_still_work(
    run: Path, trained: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    opened = watch_storage(monkeypatch)
    replace_everywhere(run, trained.with_name("chats.jsonl"), ONE_OF_EACH[0])
    assert raylm.export(run).step == 2
    assert main(["report", str(run)]) == main(["runs", str(run.parent)]) == 0
    (search,) = _evaluate(run).near_duplicates.rows["validation"].values()
    assert TRUSTED_VARIABLE in search.problem
    assert opened == []


def test_a_runs_cache_is_never_used(run: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    opened = watch_storage(monkeypatch)
    settings = json.loads((run / ATTEMPTS_FILE).read_text())["settings"]
    for cache in (ONE_OF_EACH[0], str(tmp_path / "strangers")):
        settings["data"]["cache"] = cache
        edit_json(run / ATTEMPTS_FILE, settings=settings)
        (search,) = _evaluate(run).near_duplicates.rows["validation"].values()
        assert not search.problem
        assert raylm.explain(run, step=1)
    assert (opened, (tmp_path / "strangers").exists()) == ([], False)


def test_only_the_users_own_run_gets_the_evaluated_rows(
    run: Path, trained: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    private = tmp_path / "private.jsonl"
    private.write_text(json.dumps({"prompt": "hunter2", "response": "yes"}))
    replace_everywhere(run, trained.with_name("validation.jsonl"), str(private))
    for user, is_own in ((os.geteuid() + 1, False), (os.geteuid(), True)):
        monkeypatch.setattr(page, "os", SimpleNamespace(path=os.path, geteuid=lambda user=user: user))
        raylm.evaluate(run, output=tmp_path / "evaluation", max_tokens=2)
        assert read_run_evaluation(RunDir(run)).verdicts
        assert any(b"hunter2" in file.read_bytes() for file in run.glob("*.*")) == is_own


def test_a_models_config_cannot_name_its_origin(run: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    opened = watch_storage(monkeypatch)
    model = shutil.copytree(run / "export", tmp_path / "model")
    for name, key in (("config.json", "_name_or_path"), ("tokenizer_config.json", "name_or_path")):
        edit_json(model / name, **{key: ONE_OF_EACH[0]})
    assert in_process.train(configure_sft(model, tmp_path / "mine")).steps == 2
    assert opened == []


def test_resuming_follows_no_hostile_origin(run: Path, tiny_model_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    opened = watch_storage(monkeypatch)
    shutil.rmtree(run / "checkpoints")
    edit_json(run / ATTEMPTS_FILE, origin=ONE_OF_EACH[0])
    with pytest.raises(RunDirError) as raised:
        in_process.train(configure_sft(tiny_model_dir, run), ["resume=auto"])
    assert (raised.value.where, opened) == (str(run), [])


def test_a_stored_trial_can_only_name_what_its_sweep_does(tmp_path: Path) -> None:
    write_trial(tmp_path, Trial(0, {"data.train": [{"path": ONE_OF_EACH[0]}]}))
    with pytest.raises(RunDirError) as raised:
        make_trial_configs(tmp_path)
    assert raised.value.where == str(tmp_path / "trials/0000")
    make_trial_configs(tmp_path, **{"space.data.train": {"choice": [ONE_OF_EACH[0], "d"]}})
