"""The commands of docs/from-lmflow.md that run a model give the results that transformers computes."""

import json
from pathlib import Path

import httpx
import pytest
import torch
from PIL import Image
from transformers import AutoModelForImageTextToText, AutoProcessor, AutoTokenizer

from raylm.engines.llama_cpp import serve_gguf
from tests.e2e.lmflow.folder import ANSWERS, DIALOGS, VISION_MODEL
from tests.e2e.lmflow.shell import Shell, covers, load_model
from tests.serving.servers import PLAIN

pytestmark = pytest.mark.slow


@covers("run_vllm_inference.sh")
@pytest.mark.needs_vllm
def test_batch_inference_samples_two_completions_from_the_nucleus(shell: Shell, command: str) -> None:
    shell.run(command, "max_tokens=16", "token_ids=true", "backend=vllm")
    rows = [json.loads(line) for line in Path("data/inference_results.jsonl").read_text().splitlines()]
    assert [row["messages"] for row in rows] == [[{"role": "user", "content": question}] for question in ANSWERS]
    tokenizer = AutoTokenizer.from_pretrained("Qwen/Qwen2-0.5B")
    model = load_model("Qwen/Qwen2-0.5B")
    for row in rows:
        prompt = tokenizer.apply_chat_template(row["messages"], add_generation_prompt=True)["input_ids"]
        first, second = (completion["token_ids"] for completion in row["completions"])
        assert first != second
        for ids in (first, second):
            probabilities = model(torch.tensor([prompt + ids])).logits[0, len(prompt) - 1 : -1].softmax(-1)
            is_more_likely = probabilities > probabilities.gather(1, torch.tensor(ids)[:, None])
            assert (probabilities * is_more_likely).sum(-1).max() < 0.901


@covers("run_benchmark.sh")
@pytest.mark.needs_vllm
def test_the_benchmark_has_all_tasks_and_the_nll_of_the_answers(shell: Shell, command: str) -> None:
    results = json.loads(shell.run(command, "task_data=tasks", "backend=vllm", "--json"))["results"]
    tasks = {"arc_easy", "arc_challenge", "winogrande", "openbookqa", "piqa", "hellaswag", "siqa", "boolq", "gsm8k"}
    assert {result["task"] for result in results if result["metric"] == "accuracy" and result["rows"]} == tasks
    assert {file.stem for file in Path("output_dir").glob("gpt2-xl-*/*.jsonl")} > tasks
    tokenizer = AutoTokenizer.from_pretrained("gpt2-xl")
    model = load_model("gpt2-xl")
    total = 0.0
    for dialog in DIALOGS:
        prompt = tokenizer.encode(f"###Human: {dialog['input']}###Assistant:")
        answer = tokenizer.encode(dialog["output"] + tokenizer.eos_token)
        logits = model(torch.tensor([prompt + answer])).logits[0, len(prompt) - 1 : -1]
        total += torch.nn.functional.cross_entropy(logits, torch.tensor(answer), reduction="sum").item()
    scores = {(result["task"], result["metric"]): result["scores"]["gpt2-xl"] for result in results}
    loss = scores["lmflow_chat_en_dialog_multiturn_single_nll_text2text", "loss_per_completion"]
    assert loss["value"] == pytest.approx(total / len(DIALOGS), rel=1e-4)


@covers("LLaMA inference on CPU with llama.cpp")
def test_llama_cpp_gives_the_trained_answers_from_4_bits(shell: Shell, command: str) -> None:
    from gguf import GGUFReader

    pytest.importorskip("xllamacpp", reason="run `make setup-dev` to install xllamacpp")
    shell.run("run_finetune.sh --conversation_template llama3")
    shell.run(command)
    matrices = [tensor for tensor in GGUFReader("llama3.gguf").tensors if len(tensor.shape) == 2]
    assert {tensor.tensor_type.name for tensor in matrices if tensor.name.startswith("blk.")} == {"Q4_0"}
    with serve_gguf(Path("llama3.gguf"), context=256, num_threads=1) as url:
        for question, answer in ANSWERS.items():
            messages = [{"role": "user", "content": question}]
            request = {"messages": messages, "temperature": 0, "max_tokens": 20}
            response = httpx.post(f"{url}/v1/chat/completions", json=request, timeout=120, **PLAIN).json()
            assert response["choices"][0]["message"]["content"] == answer


@covers("run_vis_chatbot_gradio_minigpt4.sh")
def test_the_response_depends_on_the_image(shell: Shell, command: str) -> None:
    processor = AutoProcessor.from_pretrained(VISION_MODEL)
    model = AutoModelForImageTextToText.from_pretrained(VISION_MODEL)

    def describe(image: Image.Image) -> str:
        content = [{"type": "image"}, {"type": "text", "text": "What color is this?"}]
        text = processor.apply_chat_template([{"role": "user", "content": content}], add_generation_prompt=True)
        inputs = processor(text=text, images=[image], return_tensors="pt")
        ids = model.generate(**inputs, max_new_tokens=32)[0, inputs["input_ids"].shape[1] :]
        return keep_complete_characters(processor.decode(ids, skip_special_tokens=True))

    photo = Image.open("photo.png")
    response = keep_complete_characters(shell.run(command).removesuffix("\n"))
    assert response == describe(photo)
    assert response != describe(Image.new("RGB", photo.size, "blue"))


def keep_complete_characters(text: str) -> str:
    """Random weights generate invalid UTF-8, which a stream decodes differently."""
    return text.replace("\N{REPLACEMENT CHARACTER}", "")
