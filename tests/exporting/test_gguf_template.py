"""A GGUF file's own chat template gives the trained prompt in llama.cpp's server, which Ollama runs too."""

import datetime
from dataclasses import replace
from pathlib import Path
from typing import Any

import httpx
import pytest

from raylm.engines.llama_cpp import serve_gguf
from raylm.exporting.gguf_writer import write_gguf
from raylm.models.files.export_record import ExportRecord
from raylm.models.template_defaults import add_default_variable
from raylm.models.tokenizer import load_tokenizer
from tests.data.templates.support import TRL_TEMPLATES
from tests.support.tiny_model import CHATML, build_thinking_model

pytest.importorskip("xllamacpp", reason="run `make setup-dev` to install xllamacpp")

QWEN_3 = TRL_TEMPLATES["qwen3"].read_text()
QUESTION = [{"role": "user", "content": "Hi"}]
PROMPT = "<|im_start|>user\nHi<|im_end|>\n<|im_start|>assistant\n"
NO_THINKING = f"{PROMPT}<think>\n\n</think>\n\n"
THINKS_IF_ASKED = CHATML + "{% if enable_thinking is defined and enable_thinking %}<think>{% endif %}"
DATED = "{{ strftime_now('%d %b %Y') if strftime_now is defined else 'never' }}" + CHATML


def convert(folder: Path, template: str) -> Path:
    build_thinking_model(folder)
    (folder / "chat_template.jinja").write_text(template)
    replace(ExportRecord(), date=datetime.date(2024, 2, 29)).add_template(load_tokenizer(str(folder))).write(folder)
    write_gguf(folder, folder / "model.gguf", "f32")
    return folder / "model.gguf"


def post(url: str, **fields: Any) -> Any:
    return httpx.post(url, json={"messages": QUESTION, **fields}, trust_env=False).raise_for_status().json()


@pytest.mark.parametrize(
    ("template", "trained", "switched_off"),
    [
        pytest.param(add_default_variable(QWEN_3, "enable_thinking", False), NO_THINKING, NO_THINKING, id="plain"),
        pytest.param(QWEN_3, PROMPT, NO_THINKING, id="thinking"),
        pytest.param(THINKS_IF_ASKED, PROMPT, PROMPT, id="off by default"),
        pytest.param(DATED, f"29 Feb 2024{PROMPT}", f"29 Feb 2024{PROMPT}", id="dated"),
    ],
)
def test_the_server_sends_the_trained_prompt(template: str, trained: str, switched_off: str, tmp_path: Path) -> None:
    """Ollama passes `enable_thinking=true` unless its request has `think`."""
    with serve_gguf(convert(tmp_path, template), num_threads=1) as url:
        for variables, expected in (
            ({}, trained),
            ({"enable_thinking": True}, trained),
            ({"enable_thinking": False}, switched_off),
        ):
            assert post(f"{url}/apply-template", chat_template_kwargs=variables)["prompt"] == expected


def test_a_plain_answer_is_not_taken_for_thinking(tmp_path: Path) -> None:
    file = convert(tmp_path, add_default_variable(QWEN_3, "enable_thinking", False))
    with serve_gguf(file, num_threads=1) as url:
        only_letters = {"logit_bias": [["a", 100]], "max_tokens": 3, "temperature": 0}
        reply = post(f"{url}/v1/chat/completions", chat_template_kwargs={"enable_thinking": True}, **only_letters)
    assert reply["choices"][0]["message"] == {"role": "assistant", "content": "aaa"}
