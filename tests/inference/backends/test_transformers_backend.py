"""Batching and sampling, compared with a loop that runs one prompt at a time without a cache."""

import threading
import weakref
from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, GPT2Config, RwkvConfig

from raylm.config.inference import InferenceConfig, SamplingConfig
from raylm.errors import ModelError
from raylm.inference.backends.protocol import Request
from raylm.inference.backends.sampler import BatchSampler
from raylm.inference.backends.transformers_backend import TransformersBackend
from tests.support.architectures import save_tiny_model
from tests.support.tiny_model import build_tokenizer

PROMPTS = {"a": 9, "hello world, who are you?": 3, "yes yes": 6}
"""Each prompt's max_tokens."""


@pytest.fixture
def engine(tiny_model_dir: Path) -> TransformersBackend:
    return TransformersBackend(InferenceConfig(model=str(tiny_model_dir), dtype="float32"))


def make_requests(**sampling: Any) -> list[Request]:
    return [Request(text, SamplingConfig(max_tokens=limit, **sampling)) for text, limit in PROMPTS.items()]


def generate(engine: TransformersBackend, requests: list[Request]) -> list[Any]:
    return [completion.token_ids for _, completion in sorted(engine.generate(requests))]


@torch.no_grad()
def test_each_row_gets_its_own_penalties_and_length(engine: TransformersBackend, tiny_model_dir: Path) -> None:
    model = AutoModelForCausalLM.from_pretrained(tiny_model_dir, dtype=torch.float32)
    tokenizer = AutoTokenizer.from_pretrained(tiny_model_dir)
    requests = make_requests(temperature=0)
    for penalty in ({"repetition_penalty": 0.2}, {"presence_penalty": -0.3}, {"frequency_penalty": -0.3}):
        requests += make_requests(temperature=0, **penalty)
    for request, found in zip(requests, generate(engine, requests), strict=True):
        sampling = request.sampling
        prompt = tokenizer.encode(request.prompt)
        expected: list[int] = []
        for _ in range(sampling.max_tokens):
            logits = model(torch.tensor([prompt + expected])).logits[0, -1]
            for token in {*prompt, *expected}:
                logits[token] /= (sampling.repetition_penalty or 1) ** logits[token].sign()
                logits[token] -= (sampling.presence_penalty or 0) * (token in expected)
                logits[token] -= (sampling.frequency_penalty or 0) * expected.count(token)
            expected.append(int(logits.argmax()))
        assert found == expected


def test_a_seed_gives_the_same_tokens_in_any_batch(engine: TransformersBackend) -> None:
    requests = make_requests(seed=1) + make_requests(seed=2)
    together = generate(engine, requests)
    assert together == [generate(engine, [request])[0] for request in requests]
    assert together[:3] != together[3:]
    assert generate(engine, make_requests()) != generate(engine, make_requests())


@pytest.mark.parametrize(
    ("settings", "weights"),
    [
        ({}, [5, 3, 2]),
        ({"temperature": 0.5}, [25, 9, 4]),
        ({"top_p": 0.6}, [5, 3, 0]),
        ({"top_k": 2, "top_p": 0.6}, [1, 0, 0]),
        ({"min_p": 0.5, "top_p": 0.6}, [1, 0, 0]),  # Transformers would apply min_p last
        ({"presence_penalty": 0.693}, [2.5, 3, 2]),
        ({"frequency_penalty": 0.693}, [1.25, 3, 2]),
    ],
)
def test_tokens_follow_vllms_distribution(settings: dict[str, Any], weights: list[float]) -> None:
    rows = 2000
    sampler = BatchSampler(SamplingConfig(**settings), range(rows), 1, torch.device("cpu"))
    scores = sampler(torch.tensor([[1, 0, 0]] * rows), torch.tensor([[0.5, 0.3, 0.2]] * rows).log())
    shares = scores.argmax(-1).bincount(minlength=3) / rows
    assert shares.tolist() == pytest.approx([weight / sum(weights) for weight in weights], abs=0.04)


def test_a_batch_that_runs_out_of_memory_is_split(engine: TransformersBackend) -> None:
    def limit_rows(module: Any, inputs: Any) -> None:
        if len(inputs[0]) > max_rows:
            raise torch.OutOfMemoryError

    expected = generate(engine, make_requests(seed=1))
    engine._network.lm_head.register_forward_pre_hook(limit_rows)
    max_rows = 1
    assert generate(engine, make_requests(seed=1)) == expected
    max_rows = 0
    with pytest.raises(ModelError):
        generate(engine, make_requests(seed=1))


def test_a_row_arrives_before_its_batch_ends(engine: TransformersBackend) -> None:
    has_arrived = threading.Event()
    waits = []

    def wait_after_shortest_row(module: Any, inputs: Any) -> None:
        waits.append(len(waits) < min(PROMPTS.values()) or has_arrived.wait(20))

    engine._network.lm_head.register_forward_pre_hook(wait_after_shortest_row)
    order = []
    for index, _ in engine.generate(make_requests(temperature=0)):
        has_arrived.set()
        order.append(index)
    assert (order, waits) == ([1, 2, 0], [True] * 9)


@pytest.mark.parametrize("model_type", ["llama", "gemma3_text", "qwen3_5", "falcon_h1", "mamba", "minimax"])
def test_a_row_leaves_its_batch_without_changing_the_others(model_type: str, tmp_path: Path) -> None:
    engine = TransformersBackend(InferenceConfig(model=str(save_tiny_model(model_type, tmp_path)), dtype="float32"))
    requests = make_requests(seed=1, frequency_penalty=1)
    alone = [generate(engine, [request])[0] for request in requests]
    sizes = []
    engine._network.lm_head.register_forward_pre_hook(lambda _, inputs: sizes.append(len(inputs[0])))
    assert generate(engine, requests) == alone
    assert sum(sizes) == (27 if model_type in ("mamba", "minimax") else sum(map(len, alone)))


def test_closing_stops_a_forward_pass_between_layers(engine: TransformersBackend) -> None:
    first, last = engine._network.model.layers
    calls = []

    def close_in_first_layer(module: Any, inputs: Any, output: Any) -> None:
        calls.append("first")
        engine._is_closed.set()

    first.register_forward_hook(close_in_first_layer)
    last.register_forward_hook(lambda *arguments: calls.append("last"))
    with pytest.raises(ModelError):
        generate(engine, make_requests())
    assert calls == ["first"]


def test_a_late_oom_error_repeats_only_unfinished_rows_and_frees_its_tensors(engine: TransformersBackend) -> None:
    tensors = []

    def fail_fifth_pass(module: Any, inputs: Any) -> None:
        assert not any(tensor() is not None for tensor in tensors[4:5])
        tensors.append(weakref.ref(inputs[0]))
        if len(tensors) == 5:
            raise torch.OutOfMemoryError

    expected = generate(engine, make_requests(temperature=0))
    engine._network.lm_head.register_forward_pre_hook(fail_fifth_pass)
    assert generate(engine, make_requests(temperature=0)) == expected


def test_a_model_that_ignores_the_mask_gets_no_padding(tmp_path: Path) -> None:
    tokenizer = build_tokenizer()
    tokenizer.save_pretrained(tmp_path)
    config = RwkvConfig(vocab_size=len(tokenizer), hidden_size=64, num_hidden_layers=2)
    AutoModelForCausalLM.from_config(config).save_pretrained(tmp_path)
    engine = TransformersBackend(InferenceConfig(model=str(tmp_path), dtype="float32"))
    requests = make_requests(temperature=0)
    assert generate(engine, requests) == [generate(engine, [request])[0] for request in requests]


def test_a_long_prompt_does_not_run_past_its_position_table(tmp_path: Path) -> None:
    tokenizer = build_tokenizer()
    tokenizer.save_pretrained(tmp_path)
    torch.manual_seed(0)
    config = GPT2Config(vocab_size=len(tokenizer), n_positions=16, n_embd=8, n_layer=1, n_head=1)
    AutoModelForCausalLM.from_config(config).save_pretrained(tmp_path)
    engine = TransformersBackend(InferenceConfig(model=str(tmp_path)))
    outputs = generate(engine, [Request("Q" * length, SamplingConfig(temperature=0)) for length in (14, 2)])
    assert list(map(len, outputs)) == [2, 14]
