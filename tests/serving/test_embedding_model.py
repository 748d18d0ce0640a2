"""Checks that can't work with an embedding model. gateway/test_server.py tests the embeddings themselves."""

import json
from pathlib import Path

import pytest

import raylm
from raylm.errors import ServingError
from tests.serving.servers import replica_process
from tests.support.small_updates import train_and_export
from tests.support.vllm_programs import VllmPrograms


@pytest.mark.slow
def test_an_embedding_model_starts_but_cannot_be_evaluated(
    vllm: VllmPrograms, served_model_dir: Path, tmp_path: Path
) -> None:
    run = train_and_export(served_model_dir, tmp_path / "run", "training.max_steps=1")
    (tmp_path / "rows.jsonl").write_text(json.dumps({"q": "hello", "a": "yes"}))
    task = {"data": "rows.jsonl", "prompt": "{{ q }}", "answer": "a", "chat": True, "max_tokens": 8}
    (tmp_path / "tasks.yaml").write_text(json.dumps({"tasks": {"mine": task}}))
    evaluation = {"tasks": str(tmp_path / "tasks.yaml"), "output": str(tmp_path / "evals")}
    settings = [f"model={run}/export", "name=embed", "kv_cache_gib=0.1", "dtype=float32"]
    with replica_process(vllm, [*settings, "engine={runner: pooling, convert: embed}"], tmp_path) as server:
        evaluation["model"] = f"{server.url}/v1#embed"
        with pytest.raises(ServingError, match="Embedding and reward models"):
            raylm.evaluate(evaluation, against=str(served_model_dir))
        assert not (tmp_path / "evals").exists()
        with pytest.raises(ServingError, match="Embedding and reward models"):
            raylm.evaluate(evaluation)  # on its own, a server gets no trial request
    assert not list(tmp_path.glob("evals/*"))
