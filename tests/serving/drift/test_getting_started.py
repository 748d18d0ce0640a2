"""The configuration of docs/getting-started.md with the tiny model, from the training to the log and the metric."""

import csv
import re
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import httpx
import pytest
import yaml
from openai import BadRequestError, OpenAI

import raylm
from raylm.errors import ServingError
from raylm.models.export.input_profile import read_input_profile
from raylm.models.folder import resolve_model_folder
from raylm.serving.server import Endpoint
from raylm.utils.cluster import connect_to_ray
from tests import in_driver
from tests.pages.parsing import Page
from tests.ports import free_port
from tests.serving.servers import PLAIN, exported_metrics
from tests.tiny import build_tiny_model
from tests.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

PAGE = (Path(__file__).parents[3] / "docs/getting-started.md").read_text()
CONFIG = yaml.safe_load(re.findall(r"^`my_run.yaml`:\n\n```yaml\n(.*?)```", PAGE, re.DOTALL | re.MULTILINE)[0])
SYSTEM = CONFIG["data"]["system"]
QUESTION = {"role": "user", "content": "Where is order 7?"}


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    folder = tmp_path_factory.mktemp("started")
    base = build_tiny_model(folder / "base", hidden_size=128, max_position_embeddings=2048)
    columns = CONFIG["data"]["train"]["columns"]
    with (folder / "tickets.csv").open("w", newline="") as file:
        rows = [(f"Where is order {number}?", "It arrives on Friday.") for number in range(20)]
        csv.writer(file).writerows([(columns["prompt"], columns["response"]), *rows])
    config = {
        **CONFIG,
        "model": {"path": str(base)},
        "data": {**CONFIG["data"], "train": {"path": str(folder / "tickets.csv"), "columns": columns}},
        "run": {"dir": str(folder / "mine")},
        "training": {**CONFIG["training"], "precision": "fp32"},
    }
    with connect_to_ray(None, num_cpus=4):
        in_driver.train(config)
        yield folder / "mine"


def test_every_kind_of_export_has_the_profile_and_not_the_text(run: Path, tmp_path: Path) -> None:
    profile = read_input_profile(run / "export")
    assert profile is not None
    assert (profile.needs_system_prompt, profile.num_rows, profile.is_sample) == (True, 20, False)
    assert SYSTEM not in (run / "export/input_profile.json").read_text()
    assert "What nearly all of the 20 rows have in common" in Page((run / "report.html").read_text()).text
    (run / "export/input_profile.json").unlink()
    raylm.export(run)
    raylm.merge_adapter(run / "adapter", tmp_path / "merged")
    raylm.quantize(run, tmp_path / "int8", "int8")
    converted = Path(resolve_model_folder(raylm.export_gguf(run, tmp_path / "mine.gguf").file))
    for folder in (run / "export", run / "adapter", tmp_path / "merged", tmp_path / "int8", converted):
        assert read_input_profile(folder) == profile, folder


def wait_until_deleted(endpoint: Endpoint) -> None:
    with suppress(ServingError):
        endpoint.wait()


def read_metric() -> dict[tuple[str, str], float]:
    samples = [sample for sample in exported_metrics() if sample.name == "ray_raylm_drift_requests_total"]
    return {(sample.labels["model"], sample.labels["reason"]): sample.value for sample in samples}


def test_the_model_and_its_adapter_behind_a_gateway(run: Path, caplog: pytest.LogCaptureFixture) -> None:
    models = [{"model": str(run)}, {"model": str(run.parent / "base"), "adapter": str(run / "adapter")}]
    with raylm.serve({"models": models, "port": free_port(), "kv_cache_gib": 0.1, "dtype": "float32"}) as endpoint:
        terminal = threading.Thread(target=wait_until_deleted, args=(endpoint,), daemon=True)
        terminal.start()
        client = OpenAI(base_url=f"{endpoint.url}/v1", api_key="none", http_client=httpx.Client(**PLAIN))

        def ask(model: str, *messages: Any, **options: Any) -> Any:
            return client.chat.completions.create(model=model, messages=messages, max_tokens=2, **options)

        system = {"role": "system", "content": SYSTEM}
        assert raylm.verify(f"{endpoint.url}#mine", run)
        for model in ("mine", "base:adapter", "base"):
            ask(model, system, QUESTION)
        assert client.get("/drift", cast_to=object) == {"data": []}
        for model in ("mine", "base:adapter", "base"):
            ask(model, QUESTION, n=2)
            list(ask(model, QUESTION, stream=True))
            with pytest.raises(BadRequestError):
                ask(model, QUESTION, temperature=-1)
        ask("mine", system, {"role": "user", "content": "private " * 100})
        expected = {
            ("base:adapter", "missing_system_prompt"): 2,
            ("mine", "long_input"): 1,
            ("mine", "missing_system_prompt"): 2,
        }
        counts = httpx.get(f"{endpoint.url}/v1/drift", **PLAIN).json()["data"]
        assert {(entry["model"], entry["reason"]): entry["count"] for entry in counts} == expected
        wait_until(lambda: read_metric() == expected, f"Ray exports {expected}")
        wait_until(lambda: caplog.text.count("was trained with") == 3, "the terminal has three warnings")
    terminal.join()
    for model in ("mine", "base:adapter"):
        assert caplog.text.count(f"{model} was trained with a system prompt; this request has none") == 1
    assert "private" not in caplog.text
