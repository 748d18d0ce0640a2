"""`raylm.chat` with a model in this process, compared with plain Transformers."""

import json
import logging
import os
import shutil
import subprocess
import sys
import threading
import weakref
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from PIL import Image
from transformers import AutoModelForImageTextToText, AutoProcessor, AutoTokenizer

import raylm
from raylm.inference import chat
from raylm.inference.fit import explain_need_for_vllm
from raylm.models.files.export_record import find_record
from raylm.models.template_defaults import set_default_system
from raylm.runs.run_dir import OTHER_TOOLS_FILE
from tests.data.support import write_rows
from tests.serving.lora.support import merged_model
from tests.support import in_process
from tests.support.quantized import write_quantized
from tests.support.stages import configure_dpo, configure_sft
from tests.support.suites import skip_without_vllm
from tests.support.tiny_model import CHATML, build_tiny_model

pytestmark = pytest.mark.integration

HELLO = {"role": "user", "content": "hello"}
GREEDY: dict[str, Any] = {"temperature": 0, "max_tokens": 12, "dtype": "float32"}


@pytest.fixture(autouse=True)
def no_model_is_left() -> Iterator[None]:
    yield
    chat._kept.clear()


@pytest.fixture
def model(tiny_model_dir: Path, tmp_path: Path) -> Path:
    return shutil.copytree(tiny_model_dir, tmp_path / "run/export")


def reply_with_transformers(model: Path, messages: list[Any], adapter: Path | None = None) -> str:
    tokenizer = AutoTokenizer.from_pretrained(adapter or model)
    inputs = tokenizer.apply_chat_template(messages, add_generation_prompt=True, return_tensors="pt")
    ids = merged_model(model, adapter).generate(**inputs, do_sample=False, max_new_tokens=12)
    return str(tokenizer.decode(ids[0, inputs["input_ids"].shape[1] :], skip_special_tokens=True)).lstrip()


def edit_json(file: Path, **changes: Any) -> None:
    file.write_text(json.dumps(json.loads(file.read_text()) | changes))


def get_kept_network() -> Any:
    [kept] = chat._kept.values()
    return kept.engine._network


def force_reply(model: Path, text: str) -> list[list[int]]:
    """Makes the loaded model write a text once. Returns a list that receives the tokens of each forward pass."""
    raylm.chat(model, "hello", max_tokens=1)
    tokens = iter(AutoTokenizer.from_pretrained(model).encode(text))
    inputs: list[list[int]] = []

    def force(module: Any, arguments: Any, options: Any, output: Any) -> None:
        inputs.append(options["input_ids"][0].tolist())
        output.logits[0, -1, next(tokens)] = 1e4

    get_kept_network().register_forward_hook(force, with_kwargs=True)
    return inputs


def test_a_run_replies_like_transformers(model: Path) -> None:
    assert raylm.chat(model=model.parent, prompt="hello", **GREEDY) == reply_with_transformers(model, [HELLO])
    messages = [HELLO, {"role": "assistant", "content": "yes"}, {"role": "user", "content": "who are you?"}]
    parts = list(raylm.chat(model, messages, system="Be brief.", stream=True, **GREEDY))
    assert "".join(parts) == reply_with_transformers(model, [{"role": "system", "content": "Be brief."}, *messages])


def test_the_training_rows_tools_are_the_default(tmp_path: Path) -> None:
    skip_without_vllm()
    tools = [{"type": "function", "function": {"name": "f", "description": "Does it."}}]
    rows = [{"prompt": f"q{number}", "chosen": "yes", "rejected": "no", "tools": tools} for number in range(6)]
    chats = [{"messages": [HELLO, {"role": "assistant", "content": "yes"}], "tools": tools}] * 6
    write_rows(tmp_path / "pairs.jsonl", rows)
    write_rows(tmp_path / "chats.jsonl", chats)
    first, second = tmp_path / "first", tmp_path / "second"
    base = build_tiny_model(tmp_path / "base", max_position_embeddings=1024)
    in_process.train(configure_sft(base, first), ["template=qwen2_5_1m", "method=lora"])
    in_process.train(configure_dpo(first, second))
    for path in (first / "export", first / "adapter", second / "export"):
        assert list(find_record(path).tools) == tools

    tokenizer = AutoTokenizer.from_pretrained(second / "export")
    call = '<tool_call>\n{"name": "f", "arguments": {"x": 1}}\n</tool_call>'
    inputs = force_reply(second / "export", f"{call}<|im_end|>no<|im_end|>")
    reply = raylm.chat(second / "export", "hello")
    assert inputs[0] == tokenizer.apply_chat_template([HELLO], tools, add_generation_prompt=True)["input_ids"]
    assert (reply, reply.tool_calls[0]["function"]) == (call, {"name": "f", "arguments": '{"x": 1}'})
    inputs.clear()
    raylm.chat(second / "export", [HELLO, reply.message, {"role": "tool", "content": "sunny"}], tools=[])
    prompt = tokenizer.decode(inputs[0])
    assert (prompt.count(call), "sunny" in prompt, "Does it." in prompt) == (1, True, False)

    (second / OTHER_TOOLS_FILE).touch()
    assert find_record(raylm.export(second).export_dir).tools == ()


def test_an_adapter_brings_its_weights_and_its_template(
    served_model_dir: Path, two_versions: Path, tmp_path: Path
) -> None:
    adapter = shutil.copytree(two_versions / "v1", tmp_path / "adapter")
    (adapter / "chat_template.jinja").write_text(set_default_system(f"who? {CHATML}", "42"))
    expected = reply_with_transformers(served_model_dir, [HELLO], adapter)
    assert raylm.chat(served_model_dir, "hello", adapter=adapter, **GREEDY) == expected
    assert raylm.chat(served_model_dir, "hello", **GREEDY) == reply_with_transformers(served_model_dir, [HELLO])


def test_images_reach_a_vision_model(vision_model_dir: Path, model: Path, tmp_path: Path) -> None:
    Image.new("RGB", (40, 40), "red").save(tmp_path / "a.png")
    processor = AutoProcessor.from_pretrained(vision_model_dir)
    content = [{"type": "image", "path": str(tmp_path / "a.png")}, {"type": "text", "text": "hello"}]
    options = {"add_generation_prompt": True, "tokenize": True, "return_dict": True, "return_tensors": "pt"}
    inputs = processor.apply_chat_template([{"role": "user", "content": content}], **options)
    reference = AutoModelForImageTextToText.from_pretrained(vision_model_dir, dtype=torch.float32)
    ids = reference.generate(**inputs, do_sample=False, max_new_tokens=12)[0, inputs["input_ids"].shape[1] :]
    reply = raylm.chat(vision_model_dir, "hello", images=[tmp_path / "a.png"], **GREEDY)
    assert reply == processor.decode(ids, skip_special_tokens=True).lstrip()
    assert reply != raylm.chat(vision_model_dir, "hello", **GREEDY)
    with pytest.raises(raylm.DataError, match="the model accepts only text"):
        raylm.chat(model, "hello", images=tmp_path / "a.png")


def test_unset_sampling_settings_come_from_the_model(model: Path) -> None:
    def sample(**settings: Any) -> str:
        return raylm.chat(model, "hello", max_tokens=12, dtype="float32", **settings)

    greedy = sample(temperature=0)
    assert greedy != sample(seed=1) == sample(seed=1) != sample(seed=2)  # as in vLLM, without do_sample
    assert sample(seed=1, top_p=1e-6) == sample(seed=1, min_p=1.0) == greedy
    edit_json(model / "generation_config.json", do_sample=True, top_k=1)
    assert sample(seed=1) == greedy != sample(seed=1, top_k=0)


@pytest.mark.parametrize(
    ("written", "stop", "shown"),
    [
        ("<think>\nwho?\n</think>\n\nyes <b> 世界<|im_end|>no", (), "yes <b> 世界"),
        ("yes<|endoftext|>no", (), "yes"),
        ("yes, Stay. STOP no", "STOP", "yes, Stay. "),
    ],
)
def test_a_stream_shows_only_the_answer(model: Path, written: str, stop: Any, shown: str) -> None:
    force_reply(model, written)
    parts = list(raylm.chat(model, "hello", stream=True, stop=stop))
    assert "".join(parts) == shown
    assert len(parts) > 1 or shown == "yes"


def test_closing_a_stream_stops_the_model(model: Path) -> None:
    passes = force_reply(model, "Q" * 50)
    parts: Any = raylm.chat(model, "hello", stream=True)
    assert next(parts) == "Q"
    parts.close()
    assert len(passes) == 1
    assert "raylm-generate" not in [thread.name for thread in threading.enumerate()]


def test_a_model_without_a_template_gets_the_one_from_training(model: Path) -> None:
    (model / "chat_template.jinja").unlink()
    passes = force_reply(model, "yes<|im_end|>")
    assert raylm.chat(model, "hello") == "yes"
    assert AutoTokenizer.from_pretrained(model).decode(passes[0]) == "User: hello\n\nAssistant:\n"


def test_a_model_is_kept_until_its_files_change_or_another_function_runs(
    model: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "raylm")
    before = raylm.chat(model, "hello", **GREEDY)
    raylm.chat(model.parent, "again", system="Be brief.", **GREEDY)
    loads = [message.partition(",")[0] for message in caplog.messages if message.startswith("loading")]
    assert loads == [f"loading {model} with backend=transformers"]
    build_tiny_model(model, initializer_range=0.5)
    assert before != raylm.chat(model, "hello", **GREEDY) == reply_with_transformers(model, [HELLO])
    network = weakref.ref(get_kept_network())
    raylm.serve(model)  # starts nothing outside a `with`
    assert network() is None


def test_an_unfinished_stream_does_not_keep_the_weights(model: Path) -> None:
    parts = raylm.chat(model, "hello", stream=True, **GREEDY)
    next(parts)
    network = get_kept_network()
    raylm.serve(model)
    assert network.num_parameters() == 0
    with pytest.raises(raylm.ModelError, match="was unloaded"):
        next(parts)


def test_a_model_too_large_for_memory_is_refused(model: Path) -> None:
    file = model / "config.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"intermediate_size": 2**36}))
    with pytest.raises(raylm.ModelError, match="cluster_address"):
        raylm.chat(model, "hello")


def test_rope_extends_the_context(model: Path) -> None:
    with pytest.raises(raylm.DataError, match="max_model_len=256"):
        raylm.chat(model, "Q" * 300, **GREEDY)
    raylm.chat(model, "Q" * 300, rope={"type": "linear", "factor": 2}, **GREEDY)
    assert get_kept_network().model.rotary_emb.inv_freq[0] == 0.5


def test_a_quantized_export_replies_like_its_original(served_model_dir: Path, tmp_path: Path) -> None:
    pytest.importorskip("compressed_tensors", reason="run `make setup-dev` to install compressed_tensors")
    write_quantized(served_model_dir, tmp_path / "int8", "int8")
    settings = GREEDY | {"max_tokens": 1}
    assert raylm.chat(tmp_path / "int8", "hello", **settings) == raylm.chat(served_model_dir, "hello", **settings)


def test_a_reward_model_is_refused(model: Path) -> None:
    edit_json(model / "config.json", architectures=["LlamaForSequenceClassification"])
    with pytest.raises(raylm.ModelError, match=r"is a reward model.*raylm score"):
        raylm.chat(model, "hello")


def test_a_calls_system_prompt_and_variables_do_not_outlast_it(model: Path, caplog: pytest.LogCaptureFixture) -> None:
    (model / "chat_template.jinja").write_text(set_default_system("{{ mood }}" + CHATML, "42"))
    passes = force_reply(model, "QQ")
    raylm.chat(model, "hello", max_tokens=1, system="Be brief.", chat_template_kwargs={"mood": "glad", "typo": 1})
    raylm.chat(model, "hello", max_tokens=1)
    first, second = AutoTokenizer.from_pretrained(model).batch_decode(passes)
    assert first.startswith("glad<|im_start|>system\nBe brief.<")
    assert second.startswith("<|im_start|>system\n42<")
    assert "'typo'" in caplog.text


@pytest.mark.parametrize(
    ("model_type", "method", "has_gpu", "needs_vllm"),
    [
        ("llama", None, True, False),
        ("llama", "compressed-tensors", False, False),
        ("llama", "compressed-tensors", True, True),
        ("llama", "awq", False, True),
        ("only_in_vllm", None, False, True),
    ],
)
def test_vllm_gets_the_models_that_transformers_cannot_run(
    model_type: str, method: str | None, has_gpu: bool, needs_vllm: bool
) -> None:
    skip_without_vllm()
    config_json = {"model_type": model_type, "quantization_config": method and {"quant_method": method}}
    assert bool(explain_need_for_vllm(config_json, use_gpu=has_gpu)) == needs_vllm


@pytest.mark.slow
def test_the_command_imports_neither_ray_nor_vllm_and_is_quiet(model: Path) -> None:
    edit_json(model / "config.json", bos_token_id=10**6)  # Transformers warns about it
    script = """
import sys, raylm
from raylm.cli import main
assert main(["chat", "run", "hello", "temperature=0", "max_tokens=12", "dtype=float32"]) == 0
abandoned = raylm.chat("run", "hello", stream=True, dtype="float32", seed=0)  # must not block the exit
next(abandoned)
assert not {"ray", "vllm", "openai", "peft"} & sys.modules.keys()
"""
    environment = os.environ | {"PYTHONPATH": str(Path(raylm.__file__).parents[1])}
    command = [sys.executable, "-c", script]
    done = subprocess.run(command, cwd=model.parents[1], env=environment, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    assert done.stdout == reply_with_transformers(model, [HELLO]) + "\n"
    loading, precision = (line.partition(" INFO ")[2] for line in done.stderr.splitlines())
    assert loading.startswith("loading run ")
    assert precision == "run runs in fp32"
