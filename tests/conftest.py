"""Fixtures for all tests: a tiny model, datasets, and a shared Ray cluster."""

import atexit
import functools
import gc
import logging
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any
from unittest import mock
from urllib.request import Request, urlopen

# For tests that download real models, so that they only do it once.
os.environ.setdefault(
    "USER_HF_HOME", os.environ.get("HF_HOME") or f"{os.environ.get('XDG_CACHE_HOME') or '~/.cache'}/huggingface"
)
# Otherwise, never the user's own caches. Hugging Face's libraries read this when they're imported.
os.environ["HF_HOME"] = tempfile.mkdtemp(prefix="raylm-test-cache-")
os.environ.pop("HF_HUB_CACHE", None)

import pytest

from raylm.cluster.connection import connect_to_ray
from raylm.storage import retries
from raylm.storage.paths import AnyPath
from raylm.storage.remote_path import RemotePath
from tests.support.conversations import WriteDataset, write_conversations
from tests.support.fake_hub import FakeHub, cache_placeholders, serve_hub
from tests.support.processes import hide_gpus, long_temp_dir
from tests.support.suites import SharedProcesses, suite_of
from tests.support.tiny_model import build_tiny_model, build_tokenizer, set_default_sampling
from tests.support.vllm_programs import ALL_INSTRUCTIONS, VllmPrograms

if TYPE_CHECKING:
    from tests.support.ranks import Ranks

atexit.register(shutil.rmtree, os.environ["HF_HOME"], ignore_errors=True)
os.environ["RAY_ADDRESS"] = "local"  # never a cluster that happens to be running
os.environ.pop("RAY_API_SERVER_ADDRESS", None)
# Known to Ray's workers too, which start with this environment, and never the user's own.
os.environ |= {"AWS_ACCESS_KEY_ID": "raylm-test", "AWS_SECRET_ACCESS_KEY": "raylm-test-secret"}
os.environ |= {"AWS_DEFAULT_REGION": "us-east-1", "AWS_EC2_METADATA_DISABLED": "true"}
# Google's and Azure's clients find no credentials either, instead of the user's or those of a metadata service.
os.environ |= {"GOOGLE_APPLICATION_CREDENTIALS": os.devnull, "AZURE_TOKEN_CREDENTIALS": "EnvironmentCredential"}
os.environ.setdefault("OMP_WAIT_POLICY", "passive")  # for engines, which raylm gives a thread for each core
os.environ |= {"RAY_metrics_report_interval_ms": "4000"}  # a test waits for exported metrics; the default is 10 s
os.environ["TERM"] = "xterm"  # a dumb terminal gets no progress bars
os.environ.setdefault("TRANSFORMERS_VERBOSITY", "error")
os.environ.setdefault("HF_HUB_DISABLE_PROGRESS_BARS", "1")
_LD_PRELOAD = os.environ.get("LD_PRELOAD", "")


def pytest_configure(config: pytest.Config) -> None:
    """Prepares the environment of the test process and its children."""
    os.environ.setdefault("HF_HUB_OFFLINE", "1")
    cache_placeholders(Path(os.environ["HF_HOME"], "hub"))
    os.environ["OMP_NUM_THREADS"] = "1"  # tiny models are no faster on several cores, and idle threads spin
    if config.option.markexpr.partition(" ")[0] not in ("gpu", "cuda_build"):
        hide_gpus()
    # A precision of `auto` is then fp32 on every processor, also in workers and engines. Tests of bf16 ask for it.
    os.environ["ONEDNN_MAX_CPU_ISA"] = "AVX512_CORE_VNNI"
    startup = str(Path(__file__).with_name("startup"))
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), startup]))
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:  # in the background of a script: servers would inherit it
        signal.signal(signal.SIGINT, signal.default_int_handler)
    _protect_root_logger()


def _protect_root_logger() -> None:
    """Keeps vLLM's server from emptying `caplog` for all later tests.

    The server imports a module that sets the root logger and its handlers, including pytest's, to ERROR. That happens
    only on the first import, so it's done here with a throwaway root logger.
    """
    with suppress(ModuleNotFoundError), mock.patch.object(logging, "root", logging.RootLogger(logging.WARNING)):
        import_module("model_hosting_container_standards.logging_config")


def pytest_collection_finish() -> None:
    """Exempts the imported modules from garbage collections, each of which would stop a test for up to a second."""
    gc.freeze()
    atexit.register(gc.unfreeze)  # otherwise, Triton reports at the end that its objects have leaked


@pytest.fixture(scope="module", autouse=True)
def frozen_imports() -> None:
    """Also exempts the modules that the previous file's tests imported."""
    gc.collect()
    gc.freeze()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--write-docs", action="store_true", help="write the tables that tests generate into docs/")
    parser.addoption("--optimizers", help="rows of the matrix of optimizers, with commas between; all by default")


@pytest.fixture(autouse=True)
def no_ray_in_fast_tests(request: pytest.FixtureRequest) -> Iterator[None]:
    """Fails a fast test that would start a local Ray in the test process."""

    def refuse(*_: Any) -> None:
        pytest.fail("This test starts Ray: use the fixture ray_cluster, which moves it to `make test-integration`.")

    with pytest.MonkeyPatch.context() as patch:  # not the fixture, which tests may undo
        if suite_of(request.node) in ("fast", "lint"):
            patch.setattr("raylm.cluster.connection.start_local_ray", refuse)
        yield


@pytest.fixture(autouse=True)
def short_storage_retries() -> Iterator[None]:
    """Shortens the waits for object storage in this process, and forgets which buckets have answered."""
    delays = (0.01,) * len(retries.RETRY_DELAYS_S)
    with mock.patch.multiple(retries, RETRY_DELAYS_S=delays, _probes={}, _given_up=set()):
        yield


@pytest.fixture(autouse=True)
def torch_state() -> Iterator[None]:
    """Makes random tensors and the thread count, which a training run changes, independent of earlier tests."""
    if torch := sys.modules.get("torch"):  # files that don't need it start in a fraction of the time
        torch.default_generator.manual_seed(0)
    yield
    if torch := sys.modules.get("torch"):
        torch.set_num_threads(1)


@pytest.fixture(autouse=True)
def preloaded_libraries() -> None:
    """Undoes what building a VllmConfig adds to LD_PRELOAD, which every later subprocess would inherit."""
    os.environ["LD_PRELOAD"] = _LD_PRELOAD


@pytest.fixture(scope="session")
def tokenizer() -> Any:
    return build_tokenizer()


@pytest.fixture(scope="session")
def served_model_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The tiny model with attention heads of size 32, because vLLM supports no smaller ones on CPUs."""
    return set_default_sampling(build_tiny_model(tmp_path_factory.mktemp("served") / "tiny-llama", hidden_size=128))


@pytest.fixture(scope="session")
def two_versions(served_model_dir: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Two versions of one adapter, with ranks 4 and 12."""
    from tests.serving.lora.support import build_adapter

    folder = tmp_path_factory.mktemp("versions")
    build_adapter(folder / "v1", served_model_dir, seed=1)
    build_adapter(folder / "v2", served_model_dir, seed=2, r=12)
    return folder


@pytest.fixture(scope="session")
def tiny_model_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_tiny_model(tmp_path_factory.mktemp("tiny") / "tiny-llama")


@pytest.fixture(scope="session")
def vision_model_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The tiny vision-language model of examples/vision."""
    from examples.vision.tiny import build_model

    return build_model(tmp_path_factory.mktemp("vision") / "model")


@pytest.fixture(scope="session")
def published(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Path]:
    """Returns the folder of a tiny model in published_models.py by its name. Tests must not change the files."""
    from tests.support.published_models import build_published

    root = tmp_path_factory.mktemp("published")
    return functools.cache(lambda name: build_published(name, root / name))


@pytest.fixture(scope="module")
def vllm(shared_processes: SharedProcesses) -> VllmPrograms:
    """Runs programs that use vLLM. Its process starts when the first test needs it."""
    return shared_processes.get("vllm", lambda: closing(VllmPrograms()))


@pytest.fixture
def bf16_rollouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Gives `ALL_INSTRUCTIONS` to the rollout engines that this process starts on a shared Ray."""
    from raylm.engines.vllm_engine import make_cpu_environment

    name = "raylm.engines.vllm_engine.make_cpu_environment"
    monkeypatch.setattr(name, lambda engine: make_cpu_environment(engine) | ALL_INSTRUCTIONS)


@pytest.fixture
def write_dataset(tmp_path: Path) -> WriteDataset:
    """Returns `write_conversations` for the folder of the test."""
    return lambda rows, name="data.json": write_conversations(tmp_path / name, rows)


@pytest.fixture(scope="module")
def ray_cluster(shared_processes: SharedProcesses) -> Any:
    """A local Ray that all files share, with more logical CPUs than the machine has. Ray detects a GPU, as it does
    next to PyTorch's CPU build or with an old driver."""
    from ray._private.accelerators import NvidiaGPUAcceleratorManager

    with mock.patch.object(NvidiaGPUAcceleratorManager, "get_current_node_num_accelerators", return_value=1):
        return shared_processes.get("ray_cluster", lambda: connect_to_ray(None, num_cpus=6))


@pytest.fixture
def ray_dir(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """TMPDIR of the commands that a test starts. It contains the folder of their Ray."""
    with long_temp_dir() as folder:
        monkeypatch.setenv("TMPDIR", str(folder))
        monkeypatch.delenv("RAY_TMPDIR", raising=False)
        yield folder


@pytest.fixture(scope="session")
def s3_server() -> Iterator[str]:
    """Address of a local S3 server (moto)."""
    from moto import backends
    from moto.server import ThreadedMotoServer

    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    server = ThreadedMotoServer(ip_address="127.0.0.1", port=0, verbose=False)
    server.start()
    host, port = server.get_host_and_port()
    services = list(backends.list_of_moto_modules())  # moto would list its folders again for every request
    with mock.patch.object(backends, "list_of_moto_modules", return_value=services):
        yield f"http://{host}:{port}"
    server.stop()


@pytest.fixture
def bucket(s3_server: str, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Creates an empty bucket `data`. Its address and credentials are in environment variables, as for users."""
    import boto3

    urlopen(Request(f"{s3_server}/moto-api/reset", method="POST"))
    monkeypatch.setenv("AWS_ENDPOINT_URL", s3_server)
    found = boto3.resource("s3", endpoint_url=s3_server).Bucket("data")
    found.create()
    return found


@pytest.fixture(scope="session")
def gcs_emulator() -> Iterator[str]:
    """Host and port of a local Google Cloud Storage server (gcp-storage-emulator)."""
    command = [sys.executable, "-P", str(Path(__file__).parent / "support/gcs_emulator.py")]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as server:
        assert server.stdout
        yield f"127.0.0.1:{int(server.stdout.readline())}"
        server.kill()  # a forked process may keep its input open


@pytest.fixture(params=["folder", "s3", "gs"])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> AnyPath:
    """An empty folder in each kind of storage that can hold a run."""
    if request.param == "s3":
        request.getfixturevalue("bucket")
        return RemotePath.from_url("s3://data/store")
    if request.param == "gs":
        host = request.getfixturevalue("gcs_emulator")
        urlopen(f"http://{host}/wipe?keep-buckets=true").close()
        return RemotePath.from_url(f"gs://anonymous@data/store?scheme=http&endpoint_override={host}")
    (tmp_path / "store").mkdir()
    return tmp_path / "store"


@pytest.fixture
def hub(tmp_path_factory: pytest.TempPathFactory) -> Iterator[FakeHub]:
    """A local Hugging Face Hub with the private dataset org/rows, to which this process is logged in."""
    with serve_hub(tmp_path_factory.mktemp("hub")) as fake_hub:
        yield fake_hub


@pytest.fixture(scope="module")
def pool() -> Iterator["Ranks"]:
    """Starts processes when a test needs them. They end with the file: each process group of gloo leaves threads, and
    hundreds of them slow down all later tests."""
    from tests.support.ranks import Ranks

    ranks = Ranks()
    yield ranks
    ranks.close()
