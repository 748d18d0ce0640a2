"""Tokens are the ones in tokenizer.json, whichever class a model names. The `tokenizers` library is the reference."""

import json
import shutil
from pathlib import Path
from typing import Any

import pytest
from tokenizers import Tokenizer, decoders, models, normalizers, pre_tokenizers, trainers
from transformers import AutoTokenizer, LlamaTokenizer, Qwen2Tokenizer

import raylm
from raylm.config.serving import ServeArgs
from raylm.engines.tokenizer import make_tokenizer_options
from raylm.engines.vllm_engine import load_engine
from raylm.errors import ModelError
from raylm.exporting.gguf_writer import write_gguf
from raylm.models.tokenizer import load_processor, load_tokenizer
from tests.support.fake_hub import FakeHub
from tests.support.in_process import train
from tests.support.tiny_model import CHATML
from tests.trainer.support import make_config

CODE = "def add(a, b):\n    return a + b"
TEXT = f"{CODE}  12345 世界 e\u0301"
BYTES = pre_tokenizers.ByteLevel(add_prefix_space=False)
DIGITS = pre_tokenizers.Sequence([pre_tokenizers.Digits(individual_digits=True), BYTES])


def edit_json(file: Path, **changes: Any) -> None:
    file.write_text(json.dumps(json.loads(file.read_text()) | changes))


def write_tokenizer(folder: Path, name: str, steps: dict[str, Any], **config: Any) -> None:
    """Writes a tokenizer.json with these steps, and a tokenizer_config.json that names a class."""
    backend = Tokenizer(models.BPE())
    backend.pre_tokenizer = BYTES
    backend.decoder = decoders.ByteLevel()
    special = ["<|endoftext|>", "<|im_start|>", "<|im_end|>"]
    trainer = trainers.BpeTrainer(
        vocab_size=287, initial_alphabet=BYTES.alphabet(), special_tokens=special, show_progress=False
    )
    backend.train_from_iterator([TEXT, " 12345", CODE, " 12345"], trainer)
    for key, step in steps.items():
        setattr(backend, key, step)
    backend.save(str(folder / "tokenizer.json"))
    (folder / "tokenizer_config.json").write_text(json.dumps({"tokenizer_class": name, **config}))


def encode_with_file(folder: Path) -> list[int]:
    return list(Tokenizer.from_file(str(folder / "tokenizer.json")).encode(TEXT).ids)


@pytest.fixture
def deepseek(served_model_dir: Path, tmp_path: Path) -> Path:
    """A model that's published like DeepSeek-Coder. Its start token is 0."""
    folder = shutil.copytree(served_model_dir, tmp_path / "model")
    roles = {"bos_token": "<|endoftext|>", "eos_token": "<|im_end|>", "unk_token": None}
    write_tokenizer(folder, "LlamaTokenizerFast", {"pre_tokenizer": DIGITS}, add_bos_token=True, **roles)
    (folder / "chat_template.jinja").write_text(CHATML)
    return folder


@pytest.mark.parametrize(
    ("model_type", "name", "steps"),
    [
        pytest.param("llama", "LlamaTokenizerFast", {}, id="spaces"),
        pytest.param("llama", "GPT2Tokenizer", {"pre_tokenizer": DIGITS}, id="digits"),
        pytest.param("llama", "GPT2Tokenizer", {"normalizer": normalizers.NFC()}, id="accents"),
        pytest.param("qwen2", "PreTrainedTokenizerFast", {}, id="class forced by the model type"),
    ],
)
def test_the_file_overrules_the_class(model_type: str, name: str, steps: dict[str, Any], tmp_path: Path) -> None:
    write_tokenizer(tmp_path, name, steps)
    (tmp_path / "config.json").write_text(json.dumps({"model_type": model_type}))
    folder = str(tmp_path)
    for_vllm = AutoTokenizer.from_pretrained(make_tokenizer_options(folder, {}).get("tokenizer", folder))
    for tokenizer in (load_tokenizer(folder), load_processor(folder), for_vllm):
        assert tokenizer(TEXT)["input_ids"] == encode_with_file(tmp_path)
        assert tokenizer.decode(tokenizer(CODE)["input_ids"]) == CODE
    assert for_vllm.eos_token == (None if "Llama" in name else "<|endoftext|>")  # the class's default, if it exists


def test_a_class_that_matches_the_file_is_kept(tmp_path: Path) -> None:
    write_tokenizer(tmp_path, "GPT2Tokenizer", {}, add_bos_token=True)
    tokenizer = load_tokenizer(str(tmp_path))
    assert type(tokenizer).__name__ == "GPT2Tokenizer"
    assert tokenizer.encode(TEXT) == encode_with_file(tmp_path)
    assert make_tokenizer_options(str(tmp_path), {}) == {}


@pytest.mark.parametrize(("model_type", "num_pieces"), [("qwen3_5", 1), ("llama", 2)])
def test_qwen_3_5_keeps_its_rule_for_combining_marks(model_type: str, num_pieces: int, tmp_path: Path) -> None:
    write_tokenizer(tmp_path, "GPT2Tokenizer", {"pre_tokenizer": Qwen2Tokenizer().backend_tokenizer.pre_tokenizer})
    (tmp_path / "config.json").write_text(json.dumps({"model_type": model_type}))
    folder = str(tmp_path)
    for_vllm = AutoTokenizer.from_pretrained(make_tokenizer_options(folder, {}).get("tokenizer", folder))
    for tokenizer in (load_tokenizer(folder), for_vllm):
        assert len(tokenizer.backend_tokenizer.pre_tokenizer.pre_tokenize_str("भारत")) == num_pieces


def test_a_vision_models_processor_follows_the_file(vision_model_dir: Path, tmp_path: Path) -> None:
    folder = shutil.copytree(vision_model_dir, tmp_path / "model")
    edit_json(folder / "tokenizer_config.json", tokenizer_class="LlamaTokenizerFast")
    edit_json(folder / "config.json", model_type="llama")  # Transformers ignores the class for some types
    assert load_processor(str(folder)).tokenizer.encode(TEXT) == encode_with_file(folder)


@pytest.mark.parametrize("repository", ["deepseek-ai/deepseek-coder-tiny", "someone/fine-tune"])
def test_a_hub_id_gives_the_folders_tokens(repository: str, deepseek: Path, hub: FakeHub) -> None:
    hub.repository = repository
    hub.commit({file.name: file.read_bytes() for file in deepseek.glob("*.*")})
    for model in (repository, str(deepseek)):
        assert load_tokenizer(model).encode(TEXT) == [0, *encode_with_file(deepseek)]


def test_gguf_has_the_files_rules_and_the_start_token(deepseek: Path, tmp_path: Path) -> None:
    from gguf import GGUFReader

    (deepseek / "chat_template.jinja").write_text("{{ bos_token }}" + CHATML)  # like the published template
    write_gguf(deepseek, tmp_path / "model.gguf", "f16")
    fields = GGUFReader(tmp_path / "model.gguf").fields
    found = [fields[f"tokenizer.ggml.{key}"].contents() for key in ("model", "pre", "add_bos_token")]
    assert found == ["gpt2", "smollm", True]


def test_an_edited_tokenizer_is_not_served_from_the_cache(deepseek: Path) -> None:
    before = make_tokenizer_options(str(deepseek), {})
    assert make_tokenizer_options(str(deepseek), {}) == before
    (deepseek / "chat_template.jinja").write_text("edited")
    after = make_tokenizer_options(str(deepseek), {})
    assert AutoTokenizer.from_pretrained(after["tokenizer"]).chat_template == "edited"


def test_a_tokenizer_that_was_saved_without_spaces_is_refused(deepseek: Path, tmp_path: Path) -> None:
    damaged = shutil.copytree(deepseek, tmp_path / "damaged")
    LlamaTokenizer.from_pretrained(deepseek).save_pretrained(damaged)
    for use in (
        lambda: raylm.chat(damaged, "hello"),
        lambda: make_tokenizer_options(str(damaged), {}),
        lambda: write_gguf(damaged, tmp_path / "model.gguf", "f16"),
    ):
        with pytest.raises(ModelError) as raised:
            use()
        assert raised.value.where == str(damaged)
    for name in ("tokenizer.json", "tokenizer_config.json"):  # as the error advises
        shutil.copyfile(deepseek / name, damaged / name)
    assert load_tokenizer(str(damaged)).encode(TEXT) == [0, *encode_with_file(deepseek)]


@pytest.mark.parametrize(
    "steps",
    [{"normalizer": normalizers.Replace("t", "T")}, {"pre_tokenizer": pre_tokenizers.ByteLevel(add_prefix_space=True)}],
)
def test_changing_case_or_adding_a_leading_space_is_allowed(steps: dict[str, Any], tmp_path: Path) -> None:
    write_tokenizer(tmp_path, "PreTrainedTokenizerFast", steps)
    assert load_tokenizer(str(tmp_path)).encode(TEXT) == encode_with_file(tmp_path)


@pytest.mark.integration
def test_a_trained_model_answers_with_spaces(deepseek: Path, tmp_path: Path) -> None:
    messages = [{"role": "user", "content": "add"}, {"role": "assistant", "content": CODE}]
    rows = tmp_path / "rows.jsonl"
    rows.write_text(json.dumps({"messages": messages}))
    settings = ("training.num_epochs=60", "training.global_batch_size=1", "export.enabled=true")
    train(make_config(deepseek, tmp_path / "run", f"data.train={rows}", *settings))
    assert raylm.chat(tmp_path / "run", "add", temperature=0, max_tokens=32) == CODE
    assert AutoTokenizer.from_pretrained(tmp_path / "run" / "export").encode(TEXT) == [0, *encode_with_file(deepseek)]


@pytest.mark.integration
@pytest.mark.parametrize("is_separate", [False, True])
def test_vllms_servers_and_engines_follow_the_file(is_separate: bool, deepseek: Path, served_model_dir: Path) -> None:
    from vllm import AsyncEngineArgs
    from vllm.tokenizers import cached_tokenizer_from_config

    from raylm.serving.replica import build_server_args
    from tests.serving.in_process import record_engines

    model = str(served_model_dir if is_separate else deepseek)
    options = {"tokenizer": str(deepseek)} if is_separate else {}
    server = build_server_args(ServeArgs(model=model, engine=options), model, str(deepseek))
    with record_engines() as engines:
        load_engine(
            model, dtype="float32", max_model_len=64, seed=0, use_gpu=False, options=options, asynchronous=True
        ).shutdown()
    for config in (AsyncEngineArgs.from_cli_args(server).create_model_config(), engines[0].config.model_config):
        tokenizer = cached_tokenizer_from_config(config)
        assert tokenizer.encode(TEXT) == [0, *encode_with_file(deepseek)]
        assert tokenizer.chat_template == CHATML
