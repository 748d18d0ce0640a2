"""`rope` in evaluate, generate and serve, compared with plain Transformers."""

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import AutoModelForCausalLM, PreTrainedModel

import raylm
from raylm.cluster.placement import Node
from raylm.config.generate import GenerateConfig
from raylm.config.serving import ServeConfig
from raylm.engines.vllm_engine import make_engine_environment
from raylm.errors import ConfigError, ModelError
from raylm.inference.generate import check_generation
from raylm.serving.plan import plan_server
from tests.serving.servers import replica_process
from tests.support.tiny_model import build_tiny_model
from tests.support.vllm_programs import VllmPrograms

CONTEXT = 32
TEXT = "Zebras quickly vex 12 jumpy frogs, box & fix it."
"""Longer than CONTEXT, with about one token per character."""
YARN = {"type": "yarn", "factor": 4}
YARN_PARAMETERS = {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": CONTEXT}
GENERATE = """
import json
import sys

from raylm.config.generate import GenerateConfig
from raylm.inference.batches import PROMPTS
from raylm.inference.generate_stage import GenerateStage
from raylm.inference.stage import decode_batches, encode_batches

config = GenerateConfig.model_validate_json(sys.argv[1])
stage = GenerateStage(config, [])
rows = [[0, 0, json.dumps({"text": config.prompts[0]})]]
(batch,) = decode_batches(stage(encode_batches([{"file": PROMPTS, "start": 0, "num_rows": 1, "rows": rows}])))
with open(config.output, "w") as file:
    json.dump(batch, file)
"""


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("rope") / "short"
    return build_tiny_model(folder, hidden_size=128, max_position_embeddings=CONTEXT)


def compute_log_probs(folder: Path, parameters: dict[str, Any], ids: list[int]) -> list[float]:
    """Returns the log-probability of each token but the first. parameters: Transformers' `rope_parameters`."""
    reference: PreTrainedModel = AutoModelForCausalLM.from_pretrained(
        folder, rope_parameters={"rope_theta": 1e4, **parameters}, max_position_embeddings=4 * CONTEXT
    )
    logits = reference(torch.tensor([ids])).logits[0, :-1]
    return (-torch.nn.functional.cross_entropy(logits, torch.tensor(ids[1:]), reduction="none")).tolist()


def test_an_evaluation_scales_both_models_and_reuses_no_other_scaling(
    model: Path, tokenizer: Any, tmp_path: Path
) -> None:
    (tmp_path / "long.jsonl").write_text(json.dumps({"text": TEXT}) + "\n")
    (tmp_path / "base").symlink_to(model)
    config = {"model": str(model), "against": str(tmp_path / "base"), "data": str(tmp_path / "long.jsonl")}
    settings = {"output": str(tmp_path / "evals"), "sample_completions": 0}
    with pytest.raises(ModelError, match=r"32 tokens.*extend the context with rope"):
        raylm.evaluate(config, {**settings, "max_seq_len": 64})
    ids = tokenizer.encode(TEXT + tokenizer.eos_token)
    assert len(ids) > CONTEXT
    nats = raylm.evaluate(config, {**settings, "rope": YARN}).rows_dataframe["nats"]
    assert list(nats) == pytest.approx([-sum(compute_log_probs(model, YARN_PARAMETERS, ids))] * 2, rel=1e-5)
    assert raylm.evaluate(config, {**settings, "rope": {**YARN, "factor": 2}}).rows_dataframe["nats"][0] != nats[0]


def test_an_evaluation_refuses_scaling_that_it_cannot_apply() -> None:
    with pytest.raises(ConfigError, match="depend on other rows"):
        raylm.evaluate({"model": "m", "rope": {**YARN, "type": "dynamic"}})


@pytest.mark.parametrize("kind", ["linear", "ntk"])
def test_the_length_limit_grows_by_the_factor(model: Path, tmp_path: Path, kind: str) -> None:
    def generate(**settings: Any) -> None:
        check_generation(GenerateConfig(prompts=("a",), max_tokens=64, output=str(tmp_path / "a.jsonl"), **settings))

    def serve(**settings: Any) -> None:
        plan_server(ServeConfig(**settings), [Node({"CPU": 2})])

    for check in (generate, serve):
        check(model=str(model), rope={"type": kind, "factor": 4}, max_model_len=128)
        with pytest.raises(ConfigError, match="129 is above the model's limit of 128"):
            check(model=str(model), rope={"type": kind, "factor": 4}, max_model_len=129)


@pytest.mark.slow
def test_generation_has_the_scaled_positions(vllm: VllmPrograms, model: Path, tokenizer: Any, tmp_path: Path) -> None:
    output = tmp_path / "batch.json"
    config = {"model": str(model), "prompts": [TEXT], "template": "none", "output": str(output), "dtype": "float32"}
    settings = {"rope": {"type": "linear", "factor": 4}, "max_tokens": 8, "logprobs": 0, "token_ids": True}
    variables = make_engine_environment(1.0, {}, use_gpu=False)
    vllm.run(GENERATE, tmp_path, json.dumps({**config, **settings, "backend": "vllm"}), **variables)
    batch = json.loads(output.read_text())
    (row,) = batch["rows"]
    ids = tokenizer.encode(TEXT) + row["token_ids"]
    expected = compute_log_probs(model, {"rope_type": "linear", "factor": 4.0}, ids)[-len(row["token_ids"]) :]
    assert [token["logprob"] for token in row["logprobs"]] == pytest.approx(expected, abs=1e-3)


@pytest.mark.slow
def test_a_server_has_the_scaled_positions_and_the_template(
    vllm: VllmPrograms, model: Path, tokenizer: Any, tmp_path: Path
) -> None:
    """One engine covers both settings. Neither the model nor its tokenizer ends a reply with <|im_start|>."""
    (tmp_path / "mine.yaml").write_text("{user: 'Q: {content}', header: ' A:', end: '<|im_start|>'}")
    settings = [f"model={model}", "kv_cache_gib=0.1", "dtype=float32", f"template={tmp_path / 'mine.yaml'}"]
    end = tokenizer.convert_tokens_to_ids("<|im_start|>")
    body = {"model": "short", "messages": [{"role": "user", "content": TEXT}], "max_tokens": 4, "temperature": 0}
    options = {"logit_bias": {end: 100}, "prompt_logprobs": 0, "return_token_ids": True}
    with replica_process(vllm, [*settings, f"rope={json.dumps(YARN)}"], tmp_path) as server:
        response = server.get("/v1/chat/completions", "POST", json={**body, **options}).json()
    ids = response["prompt_token_ids"]
    assert tokenizer.decode(ids) == f"Q: {TEXT} A:"
    assert (response["choices"][0]["token_ids"], response["choices"][0]["finish_reason"]) == ([end], "stop")
    log_probs = [entry["logprob"] for position in response["prompt_logprobs"][1:] for entry in position.values()]
    assert log_probs == pytest.approx(compute_log_probs(model, YARN_PARAMETERS, ids), abs=1e-3)
