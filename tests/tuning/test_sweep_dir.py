"""A sweep in object storage."""

import shutil
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

import raylm
from raylm.config.load import load_config
from raylm.config.sweep import SweepConfig
from raylm.errors import RunDirError
from raylm.models.files.folder import derive_model_name
from raylm.runs.attempts import read_attempts
from raylm.runs.checkpoints.layout import list_checkpoints
from raylm.runs.resolve import resolve_model
from raylm.runs.storage import check_ownership, open_existing_run
from raylm.storage.filesystem import join_url
from raylm.storage.paths import parse_path
from raylm.trainer.supervisor import TrialReport
from raylm.tuning.ranking import build_ranking
from raylm.tuning.report import write_sweep_report
from raylm.tuning.results import finish_sweep, prune_trials
from raylm.tuning.run import choose_output
from raylm.tuning.sweep_dir import SweepDir
from raylm.tuning.trial_configs import TrialConfigs
from raylm.tuning.trials import Trial, read_trials
from tests.tuning.support import RATE, SWEEP, make_recorder, make_reports, write_checkpoints

pytestmark = pytest.mark.usefixtures("bucket")

URI = "s3://data/sweeps/one"


def start_driver(host: Path) -> TrialConfigs:
    """Takes over the sweep, from a host with its own working copy."""
    sweep_dir = SweepDir(host / "one", URI)
    with sweep_dir.open():
        sweep_dir.take_over()
        return TrialConfigs(load_config(SweepConfig, SWEEP, {"export_best": False}), sweep_dir)


@pytest.fixture(autouse=True)
def working_copies(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HF_HOME", str(tmp_path / "cache"))


def list_objects(bucket: Any) -> dict[str, str]:
    return {entry.key: entry.e_tag for entry in bucket.objects.all()}


def test_a_newer_driver_takes_over_and_the_older_one_changes_nothing(bucket: Any, tmp_path: Path) -> None:
    older = start_driver(tmp_path / "a")
    recorder = make_recorder(older)
    trials = [Trial(number, {}, "finished", reports=make_reports([number])) for number in (0, 1)]
    for trial in trials:
        recorder.add_trial(trial.number, {RATE: 0.5})
        write_checkpoints(older, trial)
    old_run = older.dir.claim_trial(1)
    with SweepDir(tmp_path / "refused/one", URI).open():  # such as a start that fails its checks
        older.dir.check_ownership()

    newer = start_driver(tmp_path / "b")
    assert read_trials(newer.dir.path) == recorder.trials
    objects = list_objects(bucket)
    for change in (
        lambda: recorder.add_trial(2, {}),
        lambda: recorder.log_trial_result(0, None, {"trial": trials[0]}),
        lambda: prune_trials(older, trials),
        lambda: finish_sweep(older, trials, interrupted=False),
        lambda: check_ownership(old_run),  # as its workers do before a checkpoint counts
    ):
        with pytest.raises(RunDirError):
            change()
    assert list_objects(bucket) == objects


def test_an_occupied_uri_is_refused_or_skipped(bucket: Any, tmp_path: Path) -> None:
    configs = start_driver(tmp_path)
    configs.dir.check_unused()
    make_recorder(configs).add_trial(0, {})
    bucket.put_object(Key="sweeps/sweep/notes.txt", Body=b"mine")
    for uri in (URI, "s3://data", "s3://data/sweeps/sweep", "s3://data/sweeps/sweep/notes.txt"):
        with pytest.raises(RunDirError) as caught:
            raylm.sweep(SWEEP, output=uri)
        assert caught.value.where == uri
    for output, expected in (("auto", "s3://data/sweeps/sweep-2"), ("one", URI), ("/local", "/local")):
        config = load_config(SweepConfig, SWEEP, {"storage_path": "s3://data/sweeps", "output": output})
        assert choose_output(config, resumes=False).output == expected


@pytest.mark.parametrize("content", ["../../other", "s3://other/run", "trials/0001/.."])
def test_a_strangers_best_file_leads_nowhere_else(content: str, bucket: Any) -> None:
    bucket.put_object(Key="sweeps/one/best", Body=content.encode())
    with open_existing_run(f"{URI}/best") as run:
        assert run.uri == f"{URI}/best"


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_sweep_in_a_bucket_resumes_without_its_working_copy(
    sweep: dict[str, Any], s3_server: str, ray_cluster: ModuleType, tmp_path: Path
) -> None:
    uri = f"{URI}?endpoint_override={s3_server.removeprefix('http://')}&scheme=http"  # Ray started without the variable
    store = parse_path(uri)
    sweep |= {"output": uri, "space": {RATE: [1e-5, 3e-2]}}
    assert raylm.sweep(sweep, {"export_best": False, "trials": 1}).states == {"finished": 1}
    shutil.rmtree(tmp_path / "cache")

    result = raylm.sweep(resume=uri, trials=2, export_best=True)
    assert result.trials_dataframe["trial"].tolist() == [1, 0]
    assert len(result.result_grid) == 2
    assert [len(read_attempts(trial)) for trial in (store / "trials").glob("*")] == [1, 1]
    assert not list_checkpoints(store / "trials/0000/checkpoints")
    assert {"best", "best.yaml", "report.html", "results.csv", "sweep.yaml"} < {path.name for path in store.glob("*")}
    assert result.export_dir == join_url(uri, "trials/0001/export")
    for name in (uri, join_url(uri, "best"), join_url(uri, "best/export")):
        model = resolve_model(name)
        assert (model.weights, model.run, model.step) == (result.export_dir, join_url(uri, "trials/0001"), result.step)
    assert derive_model_name(join_url(uri, "best")) == "one"
    assert raylm.export(join_url(uri, "best")).export_dir == result.export_dir
    assert not list((tmp_path / "cache").rglob("step-*/*.safetensors"))


def test_a_report_names_the_winner_in_a_bucket(bucket: Any) -> None:
    bucket.put_object(Key="sweeps/one/best", Body=b"trials/0000")
    bucket.put_object(Key="sweeps/one/trials/0000/export/config.json", Body=b"{}")
    sweep_dir = SweepDir.locate(URI)
    sweep_dir.path.mkdir(parents=True)
    trials = [Trial(0, {RATE: 0.1}, "finished", reports=[TrialReport(1, 2.0)])]
    html = write_sweep_report(sweep_dir, trials, build_ranking(trials, "eval/loss", "min", {}), "min").read_text()
    assert f"<code>{URI}/best.yaml</code>" in html
    assert f"<code>raylm serve {URI}</code>" in html
