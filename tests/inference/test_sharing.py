"""When two models share a vLLM engine, and that each still answers as itself."""

import json
import shutil
import signal
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import psutil
import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM, AutoTokenizer

from raylm.config.inference import InferenceConfig, SamplingConfig
from raylm.errors import ModelError
from raylm.inference.backends.protocol import Engine, Request
from raylm.inference.launch import EngineSlot
from raylm.inference.plan import GenerationLoad, plan_engines
from raylm.inference.sharing import can_share_engine
from tests.serving.lora.support import build_adapter
from tests.support.processes import command_line
from tests.support.tiny_model import build_tiny_model, build_tokenizer

PROMPTS = ["hello world, who are you? " * 7 + end for end in ("yes", "no")]
"""They fill a block of the prefix cache."""


def edit_json(file: Path, **changes: Any) -> None:
    file.write_text(json.dumps(json.loads(file.read_text()) | changes))


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        ({}, {}, True),
        ({"system": "Be brief.", "engine": {"max_num_seqs": 4}}, {"engine": {"max_num_seqs": 4}}, True),
        ({"config": {"eos_token_id": 1, "use_cache": False, "dtype": "bfloat16"}}, {}, True),
        ({"model": "second", "adapter": "lora"}, {}, True),
        ({"adapter": "lora"}, {}, False),
        ({"model": "second"}, {"adapter": "lora"}, False),
        ({"config": {"rms_norm_eps": 0.1}}, {}, False),
        ({"config": {"tie_word_embeddings": False}}, {}, False),
        ({"rope": {"type": "linear", "factor": 2}}, {}, False),
        ({"dtype": "bfloat16"}, {}, False),
        ({"added_token": "<new>"}, {}, False),
        ({"dtype": "auto"}, "same", False),
        ({"config": {"quantization_config": {"quant_method": "gptq"}}}, "same", False),
        ({"engine": {"quantization": "fp8"}}, "same", False),
        ({"speculation": {"method": "ngram"}}, "same", False),
        ({"trust_remote_code": True}, "same", False),
        ({"backend": "transformers"}, "same", False),
    ],
)
def test_only_the_weights_may_differ(
    tiny_model_dir: Path, tmp_path: Path, first: dict[str, Any], second: Any, expected: bool
) -> None:
    def configure(name: str, config: Any = None, added_token: str = "", model: str = "", **settings: Any) -> Any:
        folder = shutil.copytree(tiny_model_dir, tmp_path / name)
        edit_json(folder / "config.json", **config or {})
        if added_token:
            tokenizer = build_tokenizer()
            tokenizer.add_tokens([added_token])
            tokenizer.save_pretrained(folder)
        planned = {"model": str(tmp_path / (model or name)), "backend": "vllm", "dtype": "float32"}
        return InferenceConfig.model_validate(planned | settings)

    configs = configure("first", **first), configure("second", **(first if second == "same" else second))
    assert can_share_engine(*configs) == expected


def generate_with_transformers(folder: Path) -> list[list[int]]:
    model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    prompts = map(torch.tensor, AutoTokenizer.from_pretrained(folder)(PROMPTS).input_ids)
    return [model.generate(ids[None], max_new_tokens=8, do_sample=False)[0, len(ids) :].tolist() for ids in prompts]


def generate(engine: Engine) -> list[Any]:
    requests = [Request(prompt, SamplingConfig(temperature=0, max_tokens=8)) for prompt in PROMPTS]
    return [completion.token_ids for _, completion in sorted(engine.generate(requests))]


@pytest.mark.slow
@pytest.mark.needs_vllm
def test_one_process_answers_as_each_model_in_turn(tmp_path: Path) -> None:
    """All weights differ, even the tied output layer. One of the second model's tokens would end the first's answer."""
    first = build_tiny_model(tmp_path / "first", hidden_size=128)
    second = shutil.copytree(first, tmp_path / "second")
    torch.manual_seed(1)
    AutoModelForCausalLM.from_config(AutoModelForCausalLM.from_pretrained(first).config).save_pretrained(second)
    edit_json(first / "generation_config.json", eos_token_id=[generate_with_transformers(second)[0][1]])
    configs = [InferenceConfig(model=str(folder), backend="vllm", dtype="float32") for folder in (first, second)]
    plans = plan_engines(configs, GenerationLoad())
    with closing(EngineSlot()) as slot:
        engine = slot.load(plans[0])
        for plan, folder in zip(plans * 2, [first, second] * 2, strict=True):
            assert slot.load(plan) is engine
            assert generate(engine) == generate_with_transformers(folder)
        (process,) = [child for child in psutil.Process().children() if "vllm_process" in command_line(child)]
        process.send_signal(signal.SIGKILL)
        with pytest.raises(ModelError, match="its engine died") as raised:
            generate(engine)
    assert not process.is_running()
    log = Path(raised.value.problem.partition("(see ")[2].rstrip(")."))
    assert "vllm" in log.read_text().lower()
    shutil.rmtree(log.parent)


@pytest.mark.slow
@pytest.mark.needs_vllm
def test_an_output_layer_that_is_only_said_to_be_tied_gets_its_own_engine(tmp_path: Path) -> None:
    """All three configs say that it's tied. A stored copy of the embedding, as in Qwen3's files, is no difference."""
    tied = build_tiny_model(tmp_path / "tied", hidden_size=128)
    weights = load_file(tied / "model.safetensors")
    embedding = weights["model.embed_tokens.weight"]
    folders = [tied]
    for name, head in (("copied", embedding.clone()), ("own", 0.1 * torch.randn_like(embedding))):
        folders.append(shutil.copytree(tied, tmp_path / name))
        save_file(weights | {"lm_head.weight": head}, folders[-1] / "model.safetensors", {"format": "pt"})
    configs = [InferenceConfig(model=str(folder), backend="vllm", dtype="float32") for folder in folders]
    engines = []
    with closing(EngineSlot()) as slot:
        for plan, folder in zip(plan_engines(configs, GenerationLoad()), folders, strict=True):
            engines.append(slot.load(plan))
            assert generate(engines[-1]) == generate_with_transformers(folder)
    assert engines[0] is engines[1]


@pytest.mark.slow
@pytest.mark.needs_vllm
def test_a_ray_actor_drops_its_adapter_to_answer_as_the_base(tmp_path: Path, ray_cluster: object) -> None:
    base = build_tiny_model(tmp_path / "base", hidden_size=128)
    adapter = build_adapter(tmp_path / "adapter", base, seed=0)
    configs = [InferenceConfig(model=str(folder), backend="vllm", dtype="float32") for folder in (adapter, base)]
    tuned, plain = (replace(plan, uses_ray=True) for plan in plan_engines(configs, GenerationLoad()))
    with closing(EngineSlot()) as slot:
        engine = slot.load(tuned)
        assert generate(engine) != generate_with_transformers(base)
        assert slot.load(plain) is engine
        assert generate(engine) == generate_with_transformers(base)
