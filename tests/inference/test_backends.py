"""One table for all three backends: a tiny model has learned a few replies, and an adapter has changed one of them."""

from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer

from raylm.config.inference import InferenceConfig, SamplingConfig
from raylm.inference.backends.protocol import Engine, Refusal, Reply, Request
from raylm.inference.backends.server_backend import ServerBackend
from raylm.inference.launch import open_engine
from raylm.inference.plan import GenerationLoad, plan_engines
from tests.serving.lora.support import merged_model
from tests.serving.servers import replica_process
from tests.support.tiny_model import build_thinking_model, memorize
from tests.support.vllm_programs import VllmPrograms


def render(question: str) -> str:
    return f"<|im_start|>user\n{question}<|im_end|>\n<|im_start|>assistant\n"


LEARNED = {
    render("name"): "<think></think>base<|im_end|>",
    render("count"): "<think></think>1 2 3 4<|im_end|>",
    render("quit"): "<think></think>bye<|endoftext|>more",
    render("why"): "<think>hmm</think>so<|im_end|>",
    render("why") + "<think></think>": "just<|im_end|>",
    "a b": " c d<|endoftext|>",
}


def ask(question: str, variables: Mapping[str, bool] | None = None, **sampling: Any) -> Request:
    settings = SamplingConfig.model_validate({"temperature": 0, "max_tokens": 20, **sampling})
    return Request([{"role": "user", "content": question}], settings, chat_template_kwargs=variables or {})


CASES = {
    "the adapter's reply": (ask("name"), "tuned", "", "stop"),
    "the template's end token": (ask("count"), "1 2 3 4", "", "stop"),
    "the model's end token": (ask("quit"), "bye", "", "stop"),
    "a stop string across tokens": (ask("count", stop=["4", " 3"]), "1 2", "", "stop"),
    "nearly a stop string": (ask("count", stop="2 4"), "1 2 3 4", "", "stop"),
    "max_tokens": (ask("count", max_tokens=5), "1 2", "", "length"),
    "thinking": (ask("why"), "so", "hmm", "stop"),
    "unfinished thinking": (ask("why", max_tokens=3), "", "hm", "length"),
    "thinking turned off": (ask("why", {"enable_thinking": False}), "just", "", "stop"),
}


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Has the folders `base` and `tuned`, its adapter."""
    folder = tmp_path_factory.mktemp("backends")
    base = build_thinking_model(folder / "base", hidden_size=128)
    tokenizer = AutoTokenizer.from_pretrained(base)
    model = AutoModelForCausalLM.from_pretrained(base)
    memorize(model, tokenizer, LEARNED)
    model.save_pretrained(base)
    adapted = get_peft_model(model, LoraConfig(task_type="CAUSAL_LM", r=8, target_modules="all-linear"))
    memorize(adapted, tokenizer, LEARNED | {render("name"): "<think></think>tuned<|im_end|>"})
    adapted.save_pretrained(folder / "tuned")
    return folder


@pytest.fixture(scope="module", params=["transformers", "vllm", "server"])
def engine(request: pytest.FixtureRequest, files: Path, ray_cluster: object, vllm: VllmPrograms) -> Iterator[Engine]:
    settings = {"model": str(files / "base"), "adapter": str(files / "tuned"), "dtype": "float32"}
    with ExitStack() as stack:
        if request.param == "server":
            options = [f"{key}={value}" for key, value in settings.items()]
            server = stack.enter_context(replica_process(vllm, [*options, "kv_cache_gib=0.1"], files))
            config = InferenceConfig(model=f"{server.url}#tuned")
        else:
            config = InferenceConfig.model_validate({**settings, "backend": request.param})
        (plan,) = plan_engines([config], GenerationLoad())
        yield stack.enter_context(open_engine(plan))


@pytest.mark.parametrize("case", CASES)
def test_a_reply_is_the_same_in_a_batch_and_streamed(engine: Engine, case: str) -> None:
    request, answer, reasoning, finish_reason = CASES[case]
    completion = dict(engine.generate([ask("why"), request, ask("count", max_tokens=1)]))[1]
    assert (completion.parsed.answer, completion.parsed.reasoning or "") == (answer, reasoning)
    assert completion.finish_reason == finish_reason
    assert list(engine.stream(request))[-1] == Reply(answer, reasoning, finish_reason)


def test_an_answer_may_end_once_the_rest_is_not_needed(engine: Engine) -> None:
    requests = [replace(ask("count"), answer_stop=[" 3"]), replace(ask("why"), answer_stop=["mm"])]
    (_, counted), (_, explained) = sorted(engine.generate(requests))
    assert counted.parsed.answer == ("1 2 3 4" if isinstance(engine, ServerBackend) else "1 2 3")
    assert (explained.parsed.reasoning, explained.parsed.answer) == ("hmm", "so")


@pytest.mark.parametrize("text", ["a b", "hello world, who"])
def test_plain_text_is_continued_as_plain_transformers_does(engine: Engine, files: Path, text: str) -> None:
    tokenizer = AutoTokenizer.from_pretrained(files / "base")
    inputs = tokenizer(text, return_tensors="pt")
    num_prompt_tokens = inputs["input_ids"].shape[1]
    ends = tokenizer.convert_tokens_to_ids(["<|endoftext|>", "<|im_end|>"])
    reference = merged_model(files / "base", files / "tuned")
    ids = reference.generate(**inputs, max_new_tokens=8, do_sample=False, eos_token_id=ends)[0, num_prompt_tokens:]
    ((_, completion),) = engine.generate([Request(text, SamplingConfig(temperature=0, max_tokens=8))])
    assert completion.text == tokenizer.decode(ids, skip_special_tokens=True)
    assert (completion.prompt_tokens, completion.completion_tokens) == (num_prompt_tokens, len(ids))


def test_a_prompt_that_is_too_long_fails_alone(engine: Engine) -> None:
    results = dict(engine.generate([ask("x" * 300), ask("name")]))
    assert isinstance(results[0], Refusal)
    assert (results[0].kind, results[1].parsed.answer) == ("too_long", "tuned")


def test_an_abandoned_stream_leaves_the_engine_usable(engine: Engine) -> None:
    stream = engine.stream(ask("count"))
    assert any(reply.answer.startswith("1") for reply in stream)
    stream.close()
    assert list(engine.stream(ask("name")))[-1].answer == "tuned"
