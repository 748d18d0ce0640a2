"""The life of a job, with real processes."""

import json
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import openai
import psutil
import pytest

import raylm
from raylm.reports.pages.render import _create_environment
from raylm.runs.metrics import read_metrics
from raylm.ui.fine_tuning.jobs import find_job, find_job_of_run
from tests.support.processes import find_processes
from tests.support.waiting import wait_until
from tests.ui.api import connect, make_chats, make_pairs, occupy_machine, open_api


@pytest.mark.integration
def test_queued_jobs(tmp_path: Path, tiny_model_dir: Path) -> None:
    (tmp_path / "mine").mkdir()
    with open_api(tmp_path, tiny_model_dir) as api, occupy_machine(api):
        jobs = api.client.fine_tuning.jobs
        file_id = api.upload(make_chats(100))
        job = api.create(file_id, suffix="../mine", seed=7, metadata={"team": "a"})
        assert (job.status, job.run, job.seed, job.fine_tuned_model) == ("queued", "mine-2", 7, None)
        assert job.method.supervised.hyperparameters.to_dict() == {
            "batch_size": "auto",
            "learning_rate_multiplier": 1,
            "n_epochs": "auto",
        }
        (runner,) = find_processes(job.id)
        assert os.getsid(runner.pid) == runner.pid
        buttons = _create_environment().get_template("ui/fine_tuning/job.html.jinja").module.job_buttons
        assert f'"v1/fine_tuning/jobs/{job.id}/pause"' in buttons(find_job_of_run(api.config, "mine-2"))

        runner.kill()  # before the run directory has a file
        assert "was killed" in api.wait_for(job.id, "failed").error.message
        wait_until(lambda: not psutil.pid_exists(runner.pid), "the runner is no zombie")
        with ThreadPoolExecutor() as pool:
            responses = pool.map(api.http.post, [f"/v1/fine_tuning/jobs/{job.id}/resume"] * 2)
        assert sorted(response.status_code for response in responses) == [200, 400]
        assert len(find_processes(job.id)) == 1

        other = api.create(api.upload(make_pairs(4)), suffix="mine", method={"type": "dpo"})
        assert (other.run, other.method.dpo.hyperparameters.beta) == ("mine-3", 0.1)
        (tmp_path / "mine-3").mkdir(exist_ok=True)
        counts = dict.fromkeys(["rows", "used", "for_evaluation", "sequences", "tokens", "loss_tokens"], 4)
        summary = {**counts, "rejected": {}, "omitted": {}, "sources": []}
        for chosen, reported in [(2.0, 2), (1.1, "auto")]:
            (tmp_path / "mine-3/data.json").write_text(json.dumps({**summary, "num_epochs": chosen}))
            assert jobs.retrieve(other.id).method.dpo.hyperparameters.n_epochs == reported
        assert [listed.run for listed in jobs.list(limit=1)] == ["mine-3", "mine-2", "earlier"]
        assert [listed.id for listed in jobs.list(metadata={"team": "a"})] == [job.id]

        jobs.pause(job.id)
        assert api.wait_for(job.id, "paused").finished_at is None
        assert jobs.cancel(job.id).status == "cancelled"
        with pytest.raises(openai.BadRequestError, match="cannot be resumed, because its state is cancelled"):
            jobs.resume(job.id)
        messages = [event.message for event in jobs.list_events(job.id, limit=2)]
        assert messages == [f"Job {state}." for state in ("cancelled", "paused", "stopping", "queued", "queued")]


@pytest.mark.slow
def test_a_queued_job_starts_when_the_previous_training_is_killed(tmp_path: Path, tiny_model_dir: Path) -> None:
    def find_training(job_id: str) -> list[psutil.Process]:
        return [process for process in find_processes(job_id) if "train" in process.info["cmdline"]]

    with open_api(tmp_path, tiny_model_dir) as api:
        file_id = api.upload(make_chats(8))
        first = api.create(file_id)
        training, *_ = wait_until(lambda: find_training(first.id), "the training has started")
        training.suspend()  # before it starts Ray
        try:
            second = api.create(file_id)
            third = api.create(file_id)
            api.client.fine_tuning.jobs.pause(third.id)
            api.wait_for(third.id, "paused")  # by now, the second job's runner has had its chance to start
            assert find_job(api.config, second.id).state == "queued"
        finally:
            training.kill()
        assert "was killed" in api.wait_for(first.id, "failed").error.message
        api.wait_for(second.id, "running")


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_job_survives_a_pause_and_a_restart_and_outlives_its_file(tmp_path: Path, tiny_model_dir: Path) -> None:
    with open_api(tmp_path, tiny_model_dir) as api:
        file_id = api.upload(make_chats(40))
        job = api.create(file_id, suffix="mine", max_steps=400, validation_file=api.upload(make_chats(42)[40:]))
        wait_until(lambda: len(read_metrics(tmp_path / "mine")) > 3 or find_job(api.config, job.id).end, "a step")
        api.client.fine_tuning.jobs.pause(job.id)
        api.wait_for(job.id, "paused")

        api = connect(api.config)
        jobs = api.client.fine_tuning.jobs
        (checkpoint, *_) = jobs.checkpoints.list(job.id)
        assert 0 < checkpoint.step_number < 400
        assert checkpoint.metrics.train_loss
        jobs.resume(job.id)
        job = api.wait_for(job.id, "succeeded")
        assert job.fine_tuned_model == "mine"
        assert job.finished_at
        assert (job.hyperparameters.batch_size, job.hyperparameters.n_epochs) == (1, 10)
        assert job.trained_tokens > 400
        assert (tmp_path / "mine/adapter/adapter_config.json").is_file()
        events = [event.data for event in jobs.list_events(job.id, limit=100) if event.type == "metrics"]
        assert [data["step"] for data in events if "train_loss" in data] == list(range(400, 0, -1))
        assert api.client.files.delete(file_id).runs == ["mine"]
        assert "What follows" in raylm.explain(tmp_path / "mine", step=1)[0].text
