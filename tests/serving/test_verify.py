"""`raylm verify` and the checks of a replica, with adapters of real runs that change their base only a little."""

import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from transformers import AutoTokenizer

import raylm
from raylm.cli import main
from raylm.errors import ServingError
from tests.serving.servers import KEY, Running, replica_process
from tests.support.small_updates import LORA, build_bf16_model, train_and_export
from tests.support.vllm_programs import VllmPrograms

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
    raylm.export(run)
    for name in ("other", "right", "template"):
        shutil.copytree(folder / name / "adapter", folder / "adapters" / name)
    shutil.copytree(folder / "other/adapter", folder / "adapters/mixed")
    shutil.copy(run / "adapter/verify.json", folder / "adapters/mixed")
    (folder / "key").write_text(KEY)
    return folder


@pytest.fixture(scope="module")
def server(vllm: VllmPrograms, runs: Path) -> Iterator[Running]:
    options = [f"model={runs / 'base'}", f"adapters={runs / 'adapters'}", f"api_key_file={runs / 'key'}"]
    with replica_process(vllm, [*options, "dtype=float32", "kv_cache_gib=0.1", "max_model_len=100"], runs) as running:
        yield running


@pytest.mark.parametrize(
    ("name", "code"), [("", 0), ("#right", 0), ("#base", 3), ("#earlier", 3), ("#other", 3), ("#mixed", 4), ("#x", 2)]
)
def test_each_verdict_has_its_exit_code(server: Running, runs: Path, name: str, code: int) -> None:
    assert main(["verify", server.url + name, str(runs / "right"), f"--api-key-file={runs / 'key'}"]) == code


def test_the_right_weights_with_another_template_or_tokenizer_are_refused(
    server: Running, runs: Path, tmp_path: Path
) -> None:
    result = raylm.verify(server.url, runs / "template", KEY)
    assert (result.verdict, result.model, bool(result)) == ("no", "base:template", False)
    assert "Set engine.chat_template" in result.text
    probe = json.loads((runs / "right/adapter/verify.json").read_text())
    probe["encodings"][0]["ids"][-1] += 1
    (tmp_path / "verify.json").write_text(json.dumps(probe))
    assert "tokenizer differs" in raylm.verify(f"{server.url}#right", tmp_path, KEY).text
    (tmp_path / "verify.json").write_text(json.dumps({**probe, "encodings": []}))
    assert raylm.verify(f"{server.url}#right", tmp_path, KEY).verdict == "cannot tell"


def test_files_that_cannot_be_compared_give_no_verdict(server: Running, runs: Path, tmp_path: Path) -> None:
    assert raylm.verify(server.url, tmp_path, KEY).verdict == "cannot tell"
    probe = json.loads((runs / "right/adapter/verify.json").read_text())
    for content in (json.dumps({key: probe[key] for key in ("prompts", "trained", "base")}), "[1"):
        (tmp_path / "verify.json").write_text(content)
        assert raylm.verify(server.url, tmp_path, KEY).verdict == "cannot tell"
    with pytest.raises(ServingError, match="API key"):
        raylm.verify(server.url, runs / "right", "wrong")


def test_an_adapter_with_the_weights_of_another_run_is_refused(server: Running) -> None:
    refused = server.get("/v1/completions", "POST", json={"model": "mixed", "prompt": "a", "max_tokens": 1})
    assert refused.status_code == 400
    assert "the engine has different weights" in refused.text
    assert "verify=false" in refused.text


def test_a_token_that_only_the_tokenizer_has_does_not_kill_the_engine(server: Running) -> None:
    for prompt, status in (("<without_row>", 400), ("a", 200)):
        body = {"model": "base", "prompt": prompt, "max_tokens": 1}
        assert server.get("/v1/completions", "POST", json=body).status_code == status
