"""raylm on a university's server: no root, no network, a read-only home, a shared HF_HOME, ulimits and many cores."""

import hashlib
import os
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from raylm.errors import RunDirError
from raylm.runs.events import read_events
from raylm.storage.files import get_user_cache, locate_user_cache
from tests.cluster.hosts import Hosts
from tests.support.conversations import write_conversations
from tests.support.tiny_model import build_tiny_model

pytestmark = pytest.mark.slow

NOBODY = 65534
MODEL = "lab/tiny"
COMMIT = "a" * 40
PAIRS = [("who are you?", "the answer is yes."), ("hello", "hello world")]
MANY_CORES = """
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <sched.h>
#include <unistd.h>
#define CORES 128

int get_nprocs(void) { return CORES; }

long sysconf(int name) {
  if (name == _SC_NPROCESSORS_ONLN || name == _SC_NPROCESSORS_CONF) return CORES;
  long (*original)(int) = dlsym(RTLD_NEXT, "sysconf");
  return original(name);
}

int sched_getaffinity(pid_t pid, size_t size, cpu_set_t *set) {
  if (size * 8 < CORES) {
    errno = EINVAL;
    return -1;
  }
  CPU_ZERO_S(size, set);
  for (int core = 0; core < CORES; core++) CPU_SET_S(core, size, set);
  return 0;
}
"""


def cache_model(model: Path, hf_home: Path) -> None:
    """Caches a model as `hf download` does, which leaves no markers for the files that a model lacks."""
    repository = hf_home / "hub" / f"models--{MODEL.replace('/', '--')}"
    for name in ("blobs", "refs", f"snapshots/{COMMIT}"):
        (repository / name).mkdir(parents=True)
    (repository / "refs/main").write_text(COMMIT)
    for file in model.iterdir():
        blob = f"blobs/{hashlib.sha256(file.read_bytes()).hexdigest()}"
        (repository / blob).write_bytes(file.read_bytes())
        (repository / "snapshots" / COMMIT / file.name).symlink_to(f"../../{blob}")


def run_as_user(server: Hosts, *command: str) -> str:
    """Runs a command without the variables that the tests set, such as HF_HUB_OFFLINE. Returns its output."""
    script = f"""
        ulimit -n 1024 -u 4096 && cd /mnt/work && exec setpriv --reuid {NOBODY} --regid {NOBODY} --clear-groups \
            env -i PATH="$PATH" PYTHONPATH="$PYTHONPATH" CUDA_VISIBLE_DEVICES= OMP_WAIT_POLICY=passive \
            HOME=/mnt/home HF_HOME=/mnt/huggingface LD_PRELOAD=/mnt/many_cores.so "$@"
    """
    code, output = server.run("h1", "bash", "-c", script, "bash", *command, timeout_s=600)
    assert code == 0, output
    return output


@pytest.mark.timeout(1200)
def test_a_user_trains_exports_evaluates_and_chats(hosts: Callable[..., Hosts], tmp_path: Path) -> None:
    server = hosts(1)
    work = server.shared / "work"
    hf_home = server.shared / "huggingface"
    (server.shared / "home").mkdir(mode=0o555)
    for folder in (work, hf_home):
        folder.mkdir()
        folder.chmod(0o1777)
    cache_model(build_tiny_model(tmp_path / "model", hidden_size=128), hf_home)
    write_conversations(work / "train.json", PAIRS * 8)
    write_conversations(work / "test.json", [(f"hello {number}", "hello world") for number in range(12)])
    compiler = ["gcc", "-shared", "-fPIC", "-xc", "-", "-o", str(server.shared / "many_cores.so"), "-ldl"]
    subprocess.run(compiler, input=MANY_CORES, text=True, check=True)
    count = "from raylm.utils.cores import count_cores; print(count_cores())"
    assert run_as_user(server, "python", "-c", count) == "128\n"

    settings = [f"model.path={MODEL}", "data.train=train.json", "data.eval_ratio=0", "method=full", "strategy=ddp"]
    settings += ["num_workers=2", "max_steps=30", "global_batch_size=4", "optimizer.learning_rate=5e-3"]
    run_as_user(server, "raylm", "train", *settings, "training.precision=fp32")
    [run] = (work / "runs").glob("[!.]*")
    name = f"runs/{run.name}"
    assert {event["workers"] for event in read_events(run) if "workers" in event} == {2}
    assert list(hf_home.glob(f"raylm-{NOBODY}/data/tokens/[!.]*"))

    (run / "export").rename(work / "first-export")
    run_as_user(server, "raylm", "export", name)
    assert "better" in run_as_user(server, "raylm", "evaluate", name, "data=test.json")
    assert "the answer is yes." in run_as_user(server, "raylm", "chat", name, "who are you?", "temperature=0")


@pytest.mark.usefixtures("hosts")  # for root's rights
@pytest.mark.parametrize("name", [".", "data"])
@pytest.mark.parametrize("is_link", [False, True])
def test_a_cache_that_another_user_has_planted_is_refused(
    name: str, is_link: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HF_HOME", str(tmp_path))
    planted = locate_user_cache() / name
    planted.parent.mkdir(exist_ok=True)
    if is_link:
        planted.symlink_to(tmp_path)
    else:
        planted.mkdir()
    os.lchown(planted, NOBODY, NOBODY)
    with pytest.raises(RunDirError, match="HF_HOME") as raised:
        get_user_cache("data")
    assert raised.value.where == str(planted)
