"""Serving a QLoRA run as it was trained. The plugin is in no lock, so install it first (docs/serving.md)."""

import sys
from pathlib import Path

import pytest

import raylm
from raylm.config.serving import ModelArgs
from raylm.errors import ModelError
from raylm.serving.checks import check_4bit_support
from tests.serving.servers import replica_process
from tests.support import in_process
from tests.support.stages import configure_sft
from tests.support.vllm_programs import VllmPrograms


def test_without_the_plugin_only_4_bits_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "vllm_bnb_plugin", None)
    check_4bit_support(ModelArgs(model="m", engine={"quantization": "fp8"}))
    with pytest.raises(ModelError) as raised:
        check_4bit_support(ModelArgs(model="m", engine={"quantization": "bitsandbytes"}))
    assert raised.value.where == "engine.quantization"


@pytest.mark.slow
def test_the_server_has_the_loss_of_training(vllm: VllmPrograms, served_model_dir: Path, tmp_path: Path) -> None:
    pytest.importorskip("vllm_bnb_plugin", reason="install vllm-bnb-plugin as in docs/serving.md")
    data = tmp_path / "chats.jsonl"
    run = in_process.train(configure_sft(served_model_dir, tmp_path / "run"), ["method=qlora", f"data.eval={data}"])
    settings = [f"model={served_model_dir}", f"adapter={run.adapter_dir}", "engine.quantization=bitsandbytes"]
    with replica_process(vllm, [*settings, "kv_cache_gib=0.1"], tmp_path) as server:
        result = raylm.evaluate(
            f"{server.url}#run", data=data, output=tmp_path / "scores", metrics="loss", tokenizer=run.adapter_dir
        )
    (score,) = result.results[0].scores.values()
    assert score.value == pytest.approx(run.metrics["eval/loss"], rel=0.005)
