"""Models whose activations exceed fp16: known families get fp32, and the others get an error whose remedy works."""

import json
from pathlib import Path
from unittest import mock

import pytest
import torch
from transformers import AutoModelForSequenceClassification

import raylm
from raylm.config.data import DataConfig
from raylm.config.evaluation import EvaluateConfig
from raylm.config.serving import ModelArgs
from raylm.config.shared import ModelConfig
from raylm.engines.vllm_engine import make_engine_environment
from raylm.errors import ModelError
from raylm.evaluation.measuring.local_scorer import LocalScorer
from raylm.inference.chat import free_chat_model
from raylm.objectives.reward_scoring import RewardModel
from raylm.objectives.roles import make_command_model_use
from raylm.serving.application import make_replica_environment
from tests.data.support import chat
from tests.gpu.pretended_ranks import NEEDS_CPU_BUILD, PretendedRanks
from tests.support.families import FAMILIES, build_random_model
from tests.support.tiny_model import build_tiny_model, build_tokenizer
from tests.support.vllm_programs import ALL_INSTRUCTIONS, VllmPrograms
from tests.trainer.support import Rows, make_config, run_in_process


def build_overflowing_model(folder: Path, family: str = "llama") -> str:
    """Its weights fit into fp16, but an MLP's output doesn't."""
    tokenizer = build_tokenizer()
    sizes = {"vocab_size": len(tokenizer), "head_dim": 32, "initializer_range": 0.1, "pad_token_id": None}
    model = build_random_model(family, {**FAMILIES[family].settings, **sizes}, "eager")
    for weight in model.model.layers[-1].mlp.parameters():
        weight.data *= 300
    model.save_pretrained(folder / family)
    tokenizer.save_pretrained(folder / family)
    return str(folder / family)


def add_score_head(folder: str, *, scale: float = 1.0) -> str:
    model = AutoModelForSequenceClassification.from_pretrained(folder, num_labels=1)
    model.score.weight.data *= scale
    model.save_pretrained(f"{folder}-reward")
    build_tokenizer().save_pretrained(f"{folder}-reward")
    return f"{folder}-reward"


def run_on_a_t4(rank: int, world_size: int, folder: Path) -> None:
    from tests.gpu.pretended import GPU, pretended_gpu

    gemma = build_overflowing_model(folder, "gemma3_text")
    llama = build_overflowing_model(folder)
    student = str(build_tiny_model(folder / "student"))
    reward_models = {model: ModelConfig(path=add_score_head(model)) for model in (gemma, llama)}

    def train(model: str, precision: str, *settings: str) -> None:
        common = ("max_steps=1", "global_batch_size=2", "checkpoint.asynchronous=false", f"precision={precision}")
        run = folder / f"run{len(list(folder.iterdir()))}"
        run_in_process(make_config(Path(model), run, *common, *settings), Rows(), device=GPU)

    def distill(model: str, precision: str) -> None:
        train(student, precision, "objective.name=distill", f"objective.teacher={model}")

    def evaluate(model: str, precision: str) -> None:
        config = EvaluateConfig(model=model, dtype=precision, use_gpu=True)
        LocalScorer(config, []).load(config, needs_chat=False)

    def score(model: str, precision: str) -> None:
        use = make_command_model_use(reward_models[model], None, scores=True)
        scorer = RewardModel(use, DataConfig(train="none"), [], GPU, precision)
        if not torch.tensor(scorer.score([list(range(5, 25))])).isfinite().all():
            raise scorer.non_finite_error

    t4 = mock.patch.multiple(torch.cuda, is_bf16_supported=lambda **_: False, get_device_capability=lambda *_: (7, 5))
    with pretended_gpu(), t4:
        for command in (train, distill, evaluate, score):
            command(gemma, "auto")
            with pytest.raises(ModelError, match="precision=fp32") as raised:
                command(llama, "auto")
            assert raised.value.where.startswith(llama)
            command(llama, "fp32")
        train(gemma, "auto", "method=lisa", "lisa.num_active_layers=1")  # fp32 can't offload master weights


@NEEDS_CPU_BUILD
@pytest.mark.slow
def test_each_role_on_a_t4(tmp_path: Path) -> None:
    ranks = PretendedRanks()
    try:
        ranks.run(1, run_on_a_t4, tmp_path)
    finally:
        ranks.close()


@pytest.mark.parametrize("temperature", [0, 1])
def test_chat_reports_an_overflow(temperature: float, tmp_path: Path) -> None:
    model = build_overflowing_model(tmp_path)
    with pytest.raises(ModelError, match="dtype=float32"):
        raylm.chat(model, "hello", max_tokens=2, temperature=temperature, dtype="float16")
    raylm.chat(model, "hello", max_tokens=2, temperature=temperature, dtype="float32")
    free_chat_model()


@pytest.mark.slow
def test_nan_scores_are_an_error_and_fp32_is_not_advised_twice(ray_cluster: object, tmp_path: Path) -> None:
    model = add_score_head(build_overflowing_model(tmp_path), scale=torch.nan)
    data = tmp_path / "data.jsonl"
    data.write_text(json.dumps(chat("who?", "me")))
    with pytest.raises(ModelError, match="NaN") as raised:
        raylm.score(model=model, data=data, output=tmp_path / "scores.jsonl")
    assert "fp32" not in raised.value.remedy
    assert not (tmp_path / "scores.jsonl").exists()
    data.write_text(json.dumps({"prompt": "who?", "chosen": "me", "rejected": "no"}))
    with pytest.raises(ModelError, match="NaN"):
        raylm.evaluate(model=model, data=data, output=tmp_path / "results")


ENGINE = """
import asyncio, sys
import pytest
import raylm

async def generate(model):
    from raylm.inference.backends.protocol import Request
    from raylm.inference.launch import load_backend

    config = raylm.ChatConfig(model=model, backend="vllm", dtype="float16", max_tokens=2, max_model_len=64)
    list(load_backend(config).generate([Request("hi", config.sampling)]))

async def serve(model):
    from raylm.serving.plan import plan_server
    from raylm.serving.replica import Replica

    replica = Replica.__new__(Replica)
    [planned] = plan_server(raylm.ServeConfig(model=model, kv_cache_gib=0.1, dtype="float16")).models
    try:
        await replica.start(planned, None)
    finally:
        await replica._exit_stack.aclose()

if __name__ == "__main__":
    with pytest.raises(raylm.RaylmError, match="overflows in fp16"):
        asyncio.run(globals()[sys.argv[1]](sys.argv[2]))
"""


@pytest.mark.slow
@pytest.mark.parametrize("command", ["generate", "serve"])
def test_an_engine_reports_an_overflow(command: str, vllm: VllmPrograms, tmp_path: Path) -> None:
    variables = make_engine_environment(1, {}, use_gpu=False)
    if command == "serve":
        variables = make_replica_environment(ModelArgs(model="m"), on_cpu=True)
    vllm.run(ENGINE, tmp_path, command, build_overflowing_model(tmp_path), **variables | ALL_INSTRUCTIONS)
