"""The example command that `raylm serve` prints, as a shell parses it."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from safetensors.torch import save_file

from raylm.config.serving import ServeArgs
from raylm.models.files.export_record import ExportRecord
from raylm.serving.server import make_curl_command

URL = "http://127.0.0.1:8000"


def arguments(config: dict[str, Any], model: str = "it's") -> list[str]:
    """Returns the arguments that curl would get from a shell."""
    args = ServeArgs.model_validate(config)
    command = make_curl_command(args, args.api_key_file, URL, model)
    done = subprocess.run(["sh", "-c", command.replace("curl", "printf '%s\\n'", 1)], capture_output=True, text=True)
    return done.stdout.splitlines()


def test_it_sends_the_key_of_the_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("VLLM_API_KEY", raising=False)
    file = tmp_path / "a key"
    file.write_text("s3cret\nnot this\n")
    assert "s3cret" not in make_curl_command(ServeArgs(model="m"), str(file), URL, "m")
    url, *headers, data, body = arguments({"model": "m", "api_key_file": str(file)})
    assert url == f"{URL}/v1/chat/completions"
    assert headers == ["-H", "content-type: application/json", "-H", "authorization: Bearer s3cret"]
    assert (data, json.loads(body)["model"]) == ("-d", "it's")
    assert "authorization" not in "".join(arguments({"model": "m"}))
    assert "authorization" not in "".join(arguments({"model": "m", "api_key_file": "none"}))


def test_of_a_list_of_keys_it_sends_the_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("VLLM_API_KEY", "mine")
    assert "authorization: Bearer mine" in arguments({"model": "m", "api_key_file": "keys.yaml"})
    assert "authorization: Bearer mine" in arguments({"model": "m"})


def test_an_embedding_model_is_asked_for_an_embedding(tmp_path: Path) -> None:
    (tmp_path / "modules.json").write_text("[]")
    for config in ({"model": str(tmp_path)}, {"model": "m", "engine": {"runner": "pooling"}}):
        url, *_, body = arguments(config)
        assert (url, json.loads(body)["input"]) == (f"{URL}/v1/embeddings", "Who are you?")


def test_a_model_without_a_chat_template_continues_a_text(tmp_path: Path) -> None:
    for name in ("config.json", "tokenizer_config.json"):
        (tmp_path / name).write_text("{}")
    save_file({}, tmp_path / "model.safetensors")
    url, *_, body = arguments({"model": str(tmp_path)})
    assert url == f"{URL}/v1/completions"
    assert json.loads(body) == {"model": "it's", "prompt": "Once upon a time", "max_tokens": 64}
    assert (
        arguments({"model": str(tmp_path), "engine": {"chat_template": "{{ x }}"}})[0] == f"{URL}/v1/chat/completions"
    )


def test_of_a_reward_model_it_asks_for_a_score(tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text(json.dumps({"architectures": ["LlamaForSequenceClassification"]}))
    url, *_, body = arguments({"model": str(tmp_path)})
    assert url == f"{URL}/classify"
    assert [message["role"] for message in json.loads(body)["messages"]] == ["user", "assistant"]


def test_the_example_has_an_adapters_system_prompt(tiny_model_dir: Path, tmp_path: Path) -> None:
    ExportRecord(system="Be short.").write(tmp_path)
    assert '{"role": "system", "content": "Be short."}' in make_curl_command(
        ServeArgs(model=str(tiny_model_dir), adapter=str(tmp_path)), None, URL, "m"
    )


LIGHT_PROGRAM = """
import sys
from raylm.config.serving import ModelArgs
from raylm.serving.server import make_curl_command

for model in sys.argv[1:]:
    route = make_curl_command(ModelArgs(model=model), None, "", "m").split()[1]
    print(route, *sorted({"torch", "transformers", "vllm"} & sys.modules.keys()))
"""


def test_it_imports_nothing_heavy(tmp_path: Path) -> None:
    expected = {
        "LlamaForCausalLM": "/v1/completions",
        "GPT2LMHeadModel": "/v1/completions transformers",  # only its table of names
        "BertModel": "/v1/embeddings transformers",
    }
    folders = [tmp_path / name for name in expected]
    for folder in folders:
        folder.mkdir()
        (folder / "config.json").write_text(json.dumps({"architectures": [folder.name]}))
        save_file({}, folder / "model.safetensors")
    output = subprocess.check_output([sys.executable, "-c", LIGHT_PROGRAM, *folders], text=True)
    assert output.splitlines() == list(expected.values())
