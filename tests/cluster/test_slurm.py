"""The templates in cluster/slurm on a real two-node Slurm (slurm.sh), submitted by unprivileged users."""

import json
import os
import pwd
import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from raylm.runs.checkpoints.layout import find_newest_step
from raylm.runs.metrics import read_metrics
from tests.cluster.hosts import HERE, ROOT, Hosts
from tests.cluster.support import share_inputs, train_command
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slurm, pytest.mark.timeout(1200)]

USER = "nobody"
OTHER_USER = "daemon"
INSPECT_CLUSTER = """
import json, os, signal, sys, time
import psutil, ray

dashboard = ray.init().dashboard_url
own = [process for process in psutil.process_iter(["uids", "name"]) if process.info["uids"].real == os.getuid()]
signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
print("found", json.dumps({
    "address": os.environ["RAY_ADDRESS"],
    "dashboard": dashboard,
    "resources": ray.cluster_resources(),
    "num_workers": sum(len(process.children()) - 2 for process in own if process.info["name"] == "raylet"),  # 2 agents
}), flush=True)
time.sleep(3600)
"""


@pytest.fixture(scope="module")
def slurm(tiny_model_dir: Path) -> Iterator[Hosts]:
    """Two hosts with Slurm. Unlike `hosts`, this fails if it can't run, so the suite never passes by skipping."""
    assert os.geteuid() == 0, "isolated hosts need root"
    assert shutil.which("slurmd"), "install Slurm: apt-get install slurmctld slurmd slurm-client munge"
    hosts = Hosts(2)
    try:
        share_inputs(hosts, tiny_model_dir)
        run(hosts, "h1", "chmod", "-R", "a+rX", "/mnt")
        for user in (USER, OTHER_USER):
            run(hosts, "h1", "install", "-d", "-o", user, f"/mnt/{user}")
        for host in ("h1", "h2"):
            run(hosts, host, str(HERE / "slurm.sh"), "start", hosts.folder.name)
        yield hosts
    finally:
        hosts.close()
        clean = ["unshare", "--mount", str(HERE / "slurm.sh"), "clean", hosts.folder.name]
        wait_until(lambda: subprocess.run(clean).returncode == 0, "Slurm's cgroups are removed", interval_s=1)


@pytest.fixture(autouse=True)
def show_logs_and_end_jobs(slurm: Hosts) -> Iterator[None]:
    yield
    for log in sorted(slurm.shared.glob("*/*.out")):
        print(log.name, log.read_text(), sep="\n")
        log.unlink()
    slurm.run("h1", "scancel", "--partition=all", "--signal=KILL")


def run(hosts: Hosts, host: str, *command: str) -> str:
    code, output = hosts.run(host, *command)
    assert code == 0, output
    return output.strip()


class SlurmJob:
    """A command submitted with a template, from the user's home folder."""

    def __init__(self, hosts: Hosts, template: str, *command: str, user: str = USER) -> None:
        self._hosts = hosts
        self._user = user
        login = ["setpriv", f"--reuid={user}", f"--regid={pwd.getpwnam(user).pw_gid}", "--clear-groups", "env"]
        login += [f"--chdir=/mnt/{user}", f"HOME=/mnt/{user}", f"USER={user}", f"LOGNAME={user}"]
        login += ["RAY_AUTH_MODE=disabled"]  # the templates must override this, and the hosts' address and token
        login += ["SLURM_MEM_PER_CPU=100", "SLURM_CPU_BIND=quiet,mask_cpu:0x8000000000"]  # as inside another job
        sbatch = ["sbatch", "--parsable", "--cpus-per-task=3", "--mem=5G", f"{ROOT}/cluster/slurm/{template}.sbatch"]
        self.id = run(hosts, "h1", *login, *sbatch, *command)

    def read_field(self, name: str) -> str:
        return run(self._hosts, "h1", "scontrol", "show", "job", self.id).partition(f" {name}=")[2].split()[0]

    def read_log(self) -> str:
        log = self._hosts.shared / self._user / f"slurm-{self.id}.out"
        return log.read_text() if log.exists() else ""

    def has_ended(self) -> bool:
        return self.read_field("JobState") not in ("PENDING", "RUNNING", "COMPLETING")

    def wait_for(self, condition: Callable[[], object], what: str) -> None:
        wait_until(lambda: self.has_ended() or condition(), what, interval_s=1)
        assert not self.has_ended()

    def wait_for_end(self) -> tuple[str, str]:
        """Returns the job's state and exit code, once it has left no process behind."""
        wait_until(self.has_ended, "the job has ended", interval_s=1)
        wait_until(
            lambda: all(self._hosts.run(host, "pgrep", "-u", self._user)[0] == 1 for host in ("h1", "h2")),
            "its processes have ended",
        )
        return self.read_field("JobState"), self.read_field("ExitCode")

    def approach_time_limit(self) -> None:
        run(self._hosts, "h1", "scontrol", "update", f"JobId={self.id}", "EndTime=now+5minutes")


def start_training(slurm: Hosts, template: str, *options: str) -> tuple[SlurmJob, Path]:
    """Returns an endless run on Ray Train that has taken a step, and its folder."""
    command = train_command(template, "max_steps=99999", "num_epochs=99999", "resume=auto", "use_gpu=false", *options)
    command[2] = str(ROOT / command[2])
    job = SlurmJob(slurm, template, *command)
    run_dir = slurm.shared / USER / template
    job.wait_for(lambda: read_last_step(run_dir), "a step has ended")
    return job, run_dir


def read_last_step(run_dir: Path) -> int:
    return max((line["step"] for line in read_metrics(run_dir)), default=0)


def check_requeue(slurm: Hosts, job: SlurmJob, run_dir: Path) -> None:
    first_line = read_metrics(run_dir)[0]
    run(slurm, "h1", "scontrol", "requeue", job.id)
    job.wait_for(lambda: job.read_field("JobState") != "COMPLETING", "the first attempt has ended")
    step = read_last_step(run_dir)
    assert find_newest_step(run_dir / "checkpoints") == step
    job.wait_for(lambda: read_last_step(run_dir) > step, "the run has resumed")
    assert read_metrics(run_dir)[0] == first_line  # it has a timestamp, so the run didn't start over


def check_second_cluster(slurm: Hosts) -> None:
    """Another user's job gets its own protected cluster of the requested size, and a warning before its time limit."""
    job = SlurmJob(slurm, "multi_node", "python", "-c", INSPECT_CLUSTER, user=OTHER_USER)
    job.wait_for(lambda: "found {" in job.read_log(), "the second cluster runs")
    found = json.loads(job.read_log().rpartition("found ")[2].splitlines()[0])
    assert found["resources"]["CPU"] == 2 * 3
    assert found["resources"]["object_store_memory"] == 2 * 1.5 * 2**30
    assert found["num_workers"] == 0
    request = f"import urllib.request as web; web.urlopen('http://{found['dashboard']}/api/jobs/')"
    assert "HTTP Error 401" in slurm.run("h1", "python", "-c", request, no_proxy="*")[1]
    assert "AuthenticationError" in slurm.run("h2", "ray", "status", RAY_ADDRESS=found["address"])[1]
    job.approach_time_limit()
    assert job.wait_for_end() == ("COMPLETED", "0:0")


def test_two_shared_nodes_lose_no_step_to_a_requeue_or_a_cancellation(slurm: Hosts) -> None:
    job, run_dir = start_training(slurm, "multi_node", "cluster.max_failures=0")
    check_second_cluster(slurm)
    step = read_last_step(run_dir)
    job.wait_for(lambda: read_last_step(run_dir) > step, "the run has outlived the other job")
    check_requeue(slurm, job, run_dir)
    run(slurm, "h1", "scancel", job.id)
    assert job.wait_for_end()[0] == "CANCELLED"
    assert find_newest_step(run_dir / "checkpoints") == read_last_step(run_dir)
    assert "Traceback" not in job.read_log()


def test_one_node_loses_no_step_to_a_requeue_or_the_time_limit(slurm: Hosts) -> None:
    job, run_dir = start_training(slurm, "single_node")
    check_requeue(slurm, job, run_dir)
    job.approach_time_limit()
    assert job.wait_for_end() == ("FAILED", "0:15")
    assert find_newest_step(run_dir / "checkpoints") == read_last_step(run_dir)


@pytest.mark.parametrize("host", ["h1", "h2"])
def test_a_node_that_cannot_start_ray_fails_the_job(slurm: Hosts, host: str) -> None:
    ray = str(ROOT / "raylm/cluster/ray_start.py")
    run(slurm, host, "mount", "--bind", "/bin/false", ray)
    try:
        assert SlurmJob(slurm, "multi_node", "true").wait_for_end()[0] == "FAILED"
    finally:
        run(slurm, host, "umount", ray)


@pytest.mark.parametrize("template", ["single_node", "multi_node"])
def test_a_job_without_a_command_fails(slurm: Hosts, template: str) -> None:
    assert SlurmJob(slurm, template).wait_for_end()[0] == "FAILED"


@pytest.mark.parametrize(
    ("launch", "code"),
    [
        ("srun --ntasks=2 {}", 2),
        ("srun --ntasks=1 {}", 0),
        ("script --return --command 'srun --ntasks=8 --pty sh -c \"! test -t 0 || {}\"' /dev/null", 0),
        ("sbatch --ntasks=8 --wait --output=/dev/null --wrap '{}'", 0),
    ],
)
def test_only_several_copies_of_a_command_are_refused(slurm: Hosts, launch: str, code: int) -> None:
    actual, output = slurm.run("h1", "sh", "-c", launch.format("raylm config explain seed"))
    assert actual == code, output
    assert ("error: srun:" in output) == bool(code)
