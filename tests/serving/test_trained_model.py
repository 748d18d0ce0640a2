"""`raylm evaluate` tells whether a server has a run's model (docs/serving.md)."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from transformers import AutoTokenizer

import raylm
from tests.serving.servers import KEY, Running, replica_process, score_server_and_run
from tests.support.small_updates import LORA, build_bf16_model, train_and_export
from tests.support.vllm_programs import VllmPrograms
from tests.support.waiting import wait_until

SETTINGS = (
    *LORA,
    "optimizer.learning_rate=1e-4",
    "schedule.name=constant",
    "checkpoint.interval_steps=1",
    "checkpoint.keep_last=9",
)


@pytest.fixture(scope="module")
def runs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with the base, runs, and `adapters`."""
    folder = tmp_path_factory.mktemp("runs")
    base = build_bf16_model(folder / "base", hidden_size=128)
    tokenizer = AutoTokenizer.from_pretrained(base)
    tokenizer.add_tokens(["<without_row>"])
    tokenizer.save_pretrained(base)
    train_and_export(base, folder / "other", *SETTINGS, seed=1)
    train_and_export(base, folder / "template", *SETTINGS, "data.template=zephyr", seed=2)
    run = train_and_export(base, folder / "right", *SETTINGS)
    raylm.export(run, 3)
    shutil.copytree(run / "adapter", folder / "adapters/earlier")
    raylm.export(run, "last")
    for name in ("other", "right"):
        shutil.copytree(folder / name / "adapter", folder / "adapters" / name)
    (folder / "key").write_text(KEY)
    return folder


@pytest.fixture(scope="module")
def server(vllm: VllmPrograms, runs: Path) -> Iterator[Running]:
    options = [f"model={runs / 'base'}", f"adapters={runs / 'adapters'}", f"api_key_file={runs / 'key'}"]
    with replica_process(vllm, [*options, "dtype=float32", "kv_cache_gib=0.1", "max_model_len=100"], runs) as running:
        yield running


@pytest.fixture(autouse=True)
def keys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("VLLM_API_KEY", KEY)


@pytest.mark.parametrize("name", ["base:right", "base:earlier", "base:other", "base"])
def test_only_the_trained_model_has_the_runs_loss(server: Running, runs: Path, name: str, tmp_path: Path) -> None:
    adapter = runs / "right/adapter"
    served, trained = score_server_and_run(f"{server.url}/v1#{name}", adapter, tmp_path, tokenizer=str(adapter))
    assert (served == pytest.approx(trained, abs=1e-4)) == (name == "base:right")


def test_a_later_adapter_with_another_template_gets_a_warning(server: Running, runs: Path) -> None:
    shutil.copytree(runs / "template/adapter", runs / "adapters/template")
    wait_until(lambda: "base:template" in server.get("/v1/models").text, "the adapter is listed")
    for name in ("right", "template"):
        body = {"model": name, "prompt": "a", "max_tokens": 1}
        assert server.get("/v1/completions", "POST", json=body).status_code == 200
        assert (f"adapter {name} was trained with" in server.log.read_text()) == (name == "template")


def test_a_token_that_only_the_tokenizer_has_does_not_kill_the_engine(server: Running) -> None:
    for prompt, status in (("<without_row>", 400), ("a", 200)):
        body = {"model": "base", "prompt": prompt, "max_tokens": 1}
        assert server.get("/v1/completions", "POST", json=body).status_code == status
