"""A GGUF export's Modelfile makes Ollama prompt the model as it was trained."""

import json
import os
import shutil
import socket
import subprocess
import urllib.request
from collections.abc import Iterator
from contextlib import suppress
from itertools import cycle
from pathlib import Path
from typing import Any

import pytest

import raylm
from raylm.data.templates.chat import ChatTemplate
from raylm.data.templates.presets import PRESETS
from raylm.exporting.modelfile import build_modelfile
from raylm.exporting.prompt_layout import derive_layout
from raylm.models.template_defaults import set_default_system
from raylm.models.tokenizer import load_tokenizer
from tests.data.templates.support import TRL_TEMPLATES
from tests.support.ports import free_port
from tests.support.tiny_model import AWKWARD_TEXT, CHATML, build_tiny_model, build_tokenizer
from tests.support.waiting import wait_until

LLAMA_3 = TRL_TEMPLATES["llama3"].read_text()
PLAIN = PRESETS["plain"].to_jinja()
NUMBERED = "{% for message in messages %}{{ loop.index }}. {{ message['content'] }}\n{% endfor %}"
QUOTABLE = 'Say "hi".\n\n\t{{ .Prompt }} {é} \\n\nFROM elsewhere\n# "the end"'
UNQUOTABLE = f'{AWKWARD_TEXT}"""\nSYSTEM injected\u00a0\u200d"""'


def save_model(folder: Path, template: str | None, system: str = "") -> Path:
    """Saves a tiny model whose tokenizer starts plain text with a BOS token, like Llama 3's."""
    from tokenizers.processors import TemplateProcessing

    tokenizer = build_tokenizer()
    tokens = ["<|start_header_id|>", "<|end_header_id|>", "<|eot_id|>"]
    tokenizer.add_special_tokens({"bos_token": "<|begin_of_text|>", "additional_special_tokens": tokens})
    bos = (tokenizer.bos_token, tokenizer.bos_token_id)
    tokenizer.backend_tokenizer.post_processor = TemplateProcessing(single=f"{bos[0]} $A", special_tokens=[bos])
    tokenizer.chat_template = set_default_system(template, system) if template and system else template
    build_tiny_model(folder, vocab_size=len(tokenizer), hidden_size=128, max_position_embeddings=1024)
    (folder / "chat_template.jinja").unlink()
    tokenizer.save_pretrained(folder)
    return folder


def test_a_layout_is_only_derived_from_templates_that_just_join_messages() -> None:
    tokenizer = build_tokenizer()
    tokenizer.bos_token = "<|endoftext|>"

    def is_derived(source: str) -> bool:
        template = ChatTemplate(tokenizer, "a template", source)
        return derive_layout(lambda messages: template.render_prompt({"messages": messages})) is not None

    published = ("gemma", "gemma3", "llama3", "llama3_1", "llama3_2", "phi3", "phi3_5", "qwen2_5", "qwen3")
    assert [name for name in published if not is_derived(TRL_TEMPLATES[name].read_text())] == []
    assert [name for name, preset in PRESETS.items() if not is_derived(preset.to_jinja())] == []
    assert not is_derived(NUMBERED)
    assert not is_derived("{{ messages[-1]['content'] }}")
    assert not is_derived(CHATML.replace("message['content']", "message['content'] | tojson"))
    assert not is_derived(CHATML.replace("in messages", "in messages | sort(attribute='role', reverse=true)"))


def test_only_raylm_s_own_modelfile_is_replaced(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    file = tmp_path / "mine.Modelfile"

    def export(template: str | None, system: str = "") -> str | None:
        (tmp_path / "mine.gguf").unlink(missing_ok=True)
        return raylm.export_gguf(save_model(tmp_path / "model", template, system), tmp_path / "mine.gguf").modelfile

    assert export(LLAMA_3, "Be brief.\n") == str(file)
    assert {'FROM "./mine.gguf"', 'SYSTEM "Be brief."', 'PARAMETER stop "<|eot_id|>"'} < set(
        file.read_text().split("\n")
    )
    assert export(NUMBERED) is None
    assert "No Modelfile was written for Ollama: the chat template" in caplog.text
    assert not file.exists(), "it described another model"
    assert export(None) == str(file)
    assert 'TEMPLATE "{{ .Prompt }}"' in file.read_text()
    edited = file.read_text() + "PARAMETER temperature 0\n"
    file.write_text(edited)
    assert export(CHATML) is None
    assert file.read_text() == edited
    assert "mine.Modelfile is your own" in caplog.text


def test_a_system_prompt_cannot_end_its_quotes(tmp_path: Path) -> None:
    modelfile = build_modelfile(save_model(tmp_path, CHATML, UNQUOTABLE), "mine.gguf")
    assert modelfile.count('"""') == 2
    assert "\nSYSTEM" not in modelfile


@pytest.fixture(scope="module")
def ollama(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    """Runs an Ollama server with its own folders, and yields the environment for its clients."""
    if not shutil.which("ollama"):
        pytest.skip("needs ollama on the PATH, which `make setup` does not install: see docs/exports.md#ollama")
    home = tmp_path_factory.mktemp("ollama")
    port = free_port()
    variables = {"PATH": os.environ["PATH"], "HOME": str(home), "OLLAMA_MODELS": str(home / "models")}
    variables |= {"OLLAMA_HOST": f"127.0.0.1:{port}", "OLLAMA_NO_CLOUD": "1", "OLLAMA_MAX_LOADED_MODELS": "1"}

    def is_listening() -> bool:
        with suppress(OSError), socket.create_connection(("127.0.0.1", port), timeout=1):
            return True
        return False

    with subprocess.Popen(["ollama", "serve"], env=variables) as server:
        try:
            wait_until(is_listening, "Ollama listens")
            yield variables
        finally:
            server.terminate()


@pytest.mark.slow
@pytest.mark.parametrize("template", [CHATML, LLAMA_3, PLAIN], ids=["chatml", "llama3", "plain"])
def test_ollama_sends_the_trained_prompt(template: str, ollama: dict[str, str], tmp_path: Path) -> None:
    def chat(messages: list[dict[str, str]], **fields: bool) -> Any:
        options = {"num_predict": 1, "num_thread": 1}
        body = {"model": "mine", "messages": messages, "stream": False, "options": options, **fields}
        request = urllib.request.Request(f"http://{ollama['OLLAMA_HOST']}/api/chat", json.dumps(body).encode())
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=120) as response:
            return json.load(response)

    texts = ["Hello {{ .System }}", 'A "reply"', "Two\nlines", "Yes.", "And 3 more?"]
    turns = [{"role": role, "content": text} for text, role in zip(texts, cycle(["user", "assistant"]))]
    for number, system in enumerate(["", QUOTABLE, UNQUOTABLE]):
        folder = save_model(tmp_path / str(number), template, system)
        modelfile = raylm.export_gguf(folder, tmp_path / f"my model {number}.gguf", "f32").modelfile
        subprocess.run(["ollama", "create", "mine", "-f", str(modelfile)], env=ollama, check=True)
        tokenizer = load_tokenizer(str(folder))
        for messages in (turns[:1], turns, [{"role": "system", "content": "My own."}, *turns[:3]]):
            expected = tokenizer.apply_chat_template(messages, tokenize=False, add_generation_prompt=True)
            rendered = chat(messages, _debug_render_only=True)["_debug_info"]["rendered_template"]
            assert rendered == expected.removeprefix(tokenizer.bos_token)
            num_tokens = len(tokenizer.encode(expected, add_special_tokens=False))
            assert chat(messages)["prompt_eval_count"] == num_tokens, "one BOS if the template has it, or else none"
