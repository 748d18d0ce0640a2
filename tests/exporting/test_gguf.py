"""llama.cpp reads exported GGUF files like transformers reads the folder."""

import json
import os
import shlex
import sys
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import torch

import raylm
from raylm.cli import main
from raylm.engines.llama_cpp import serve_gguf
from raylm.errors import ModelError
from raylm.exporting.gguf_writer import write_gguf
from raylm.models.template_defaults import set_default_system
from tests.support.published_models import Published
from tests.support.tiny_model import (
    AWKWARD_TEXT,
    CHATML,
    build_tiny_model,
    build_tokenizer,
    read_gguf_model,
    smollm2_gguf,
)

SHARED = Path(os.environ.get("RAYLM_SHARED", "/nonexistent"))
TEXTS = [
    "hello world",
    "two  spaces and 12345",
    "x  =  3\n\tdef f(x):\n        return 12\n",
    "I'LL pay $1,234.50 for iPhones//",
    "日本語と中文。",
    "Ünïcödé é",
    "👍🏽 emoji 🎉",
    "a\r\n\r\n b",
    "<|im_start|>user\nhi<|im_end|>\n",
    "trailing space ",
    "Привет, мир!",
    "<b>tag</b> </s",
]
WORDS = "iron rain moon bread glass snow music tea salt gold time wood fire sleep cats paper wind bees ice law"
SMALL: dict[str, Any] = {
    "hidden_size": 64,
    "intermediate_size": 96,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
    "head_dim": 32,
    "max_position_embeddings": 128,
    "initializer_range": 0.2,
}
LLAMA_3 = {
    "rope_type": "llama3",
    "rope_theta": 1e4,
    "factor": 8.0,
    "low_freq_factor": 1.0,
    "high_freq_factor": 4.0,
    "original_max_position_embeddings": 16,
}
YARN = {"rope_type": "yarn", "rope_theta": 1e4, "factor": 4.0, "original_max_position_embeddings": 32}
LINEAR = {"rope_type": "linear", "rope_theta": 1e4, "factor": 4.0}
FAMILIES: dict[str, tuple[str, dict[str, Any]]] = {
    "llama": ("Llama", {"tie_word_embeddings": True}),
    "llama-3": ("Llama", {"rope_parameters": LLAMA_3}),
    "llama-linear": ("Llama", {"rope_parameters": LINEAR}),
    "mistral": ("Mistral", {"sliding_window": None}),
    "qwen2": ("Qwen2", {}),
    "qwen2-yarn": ("Qwen2", {"rope_parameters": YARN}),
    "qwen3": ("Qwen3", {}),
    "gemma": ("Gemma", {}),
    "gemma2": ("Gemma2", {"sliding_window": 8, "query_pre_attn_scalar": 32}),
    "gemma3": ("Gemma3", {"sliding_window": 8, "query_pre_attn_scalar": 32, "num_hidden_layers": 7}),
    "phi3": ("Phi3", {"sliding_window": None, "pad_token_id": 0}),
}


def _save_model(folder: Path, family: str, tokenizer: Any) -> Any:
    """Saves a model with random weights, norms and biases, and returns it."""
    import transformers

    name, settings = FAMILIES[family]
    kind = "Gemma3Text" if name == "Gemma3" else name
    config = getattr(transformers, f"{kind}Config")(
        **{**SMALL, "vocab_size": len(tokenizer), "bos_token_id": None, "eos_token_id": 0, **settings}
    )
    torch.manual_seed(0)
    model = getattr(transformers, f"{name}ForCausalLM")(config).eval()
    for parameter in model.parameters():
        if parameter.ndim == 1:
            parameter.data += 0.3 * torch.randn_like(parameter)
    model.save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    return model


@contextmanager
def _llama_cpp(file: Path) -> Iterator[Any]:
    """Runs llama.cpp's server, and yields a function that sends a request."""
    pytest.importorskip("xllamacpp", reason="run `make setup-dev` to install xllamacpp")
    with serve_gguf(file, context=256, num_threads=1) as address:

        def post(route: str, body: dict[str, Any]) -> Any:
            headers = {"Content-Type": "application/json"}
            request = urllib.request.Request(address + route, json.dumps(body).encode(), headers)
            with urllib.request.urlopen(request, timeout=600) as answer:
                return json.load(answer)

        yield post


@pytest.mark.parametrize("family", FAMILIES)
def test_llama_cpp_predicts_as_transformers(family: str, tmp_path: Path) -> None:
    tokenizer = build_tokenizer()
    model = _save_model(tmp_path / "model", family, tokenizer)
    write_gguf(tmp_path / "model", tmp_path / "model.gguf", "f32")
    ids = torch.randint(3, 250, (1, 40), generator=torch.Generator().manual_seed(1))
    with torch.no_grad():
        logits = model(ids).logits[0]
    # llama.cpp returns no probabilities for an end token, or for a part of a character.
    letters = [number for token, number in tokenizer.get_vocab().items() if token.isascii() and number > 2]
    lengths = [n for n in range(20, 41) if logits[n - 1].argmax() in torch.tensor(letters)]
    gaps = logits.topk(4).values.diff().abs().amin(-1)  # a near tie could go either way on another processor
    length = max(lengths, key=lambda n: gaps[n - 1])
    expected = logits[length - 1].log_softmax(-1)
    with _llama_cpp(tmp_path / "model.gguf") as post:
        answer = post(
            "/completion", {"prompt": ids[0, :length].tolist(), "n_predict": 1, "temperature": 0, "n_probs": 20}
        )
    found = answer["completion_probabilities"][0]["top_logprobs"]
    assert [item["id"] for item in found[:3]] == expected.topk(3).indices.tolist()
    assert max(abs(item["logprob"] - expected[item["id"]].item()) for item in found) < 0.02  # keys are in fp16


def _sentencepiece() -> Any:
    """Returns a tokenizer in the form of Llama 2's."""
    from tokenizers import Tokenizer, decoders, models, normalizers, trainers
    from transformers import PreTrainedTokenizerFast

    letters = sorted({letter for letter in "".join(TEXTS[:4]).replace(" ", "▁") if letter.isprintable()})
    control = ["<unk>", "<s>", "</s>", "<|im_start|>", "<|im_end|>"]
    trained = Tokenizer(models.BPE(unk_token="<unk>"))
    trained.normalizer = normalizers.Replace(" ", "▁")
    trainer = trainers.BpeTrainer(vocab_size=len(letters) + 40, initial_alphabet=letters, show_progress=False)
    trained.train_from_iterator([" hello world 12345 in two spaces for iPhones"] * 4, trainer)
    tree = json.loads(trained.to_str())
    pieces = [*control, *(f"<0x{byte:02X}>" for byte in range(256)), *tree["model"]["vocab"]]
    vocabulary = {piece: number for number, piece in enumerate(dict.fromkeys(pieces))}
    merges = [tuple(merge) for merge in tree["model"]["merges"]]
    backend = Tokenizer(models.BPE(vocabulary, merges, unk_token="<unk>", byte_fallback=True, fuse_unk=True))
    backend.normalizer = normalizers.Sequence([normalizers.Prepend("▁"), normalizers.Replace(" ", "▁")])
    backend.decoder = decoders.Sequence([decoders.Replace("▁", " "), decoders.ByteFallback(), decoders.Fuse()])
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=backend, bos_token="<s>", eos_token="</s>", unk_token="<unk>")
    tokenizer.add_special_tokens({"additional_special_tokens": control[3:]})
    return tokenizer


def _tokenizers() -> Iterator[Any]:
    """Yields real tokenizers, if there are any, and tiny ones."""
    from transformers import AutoTokenizer

    yield pytest.param(build_tokenizer, id="byte-level")
    yield pytest.param(_sentencepiece, id="sentencepiece")
    for folder in sorted((SHARED / "tokenizers").glob("*")):
        yield pytest.param(lambda folder=folder: AutoTokenizer.from_pretrained(folder), id=folder.name)


@pytest.mark.parametrize("build", list(_tokenizers()))
def test_llama_cpp_has_the_same_token_ids(build: Any, tmp_path: Path) -> None:
    tokenizer = build()
    _save_model(tmp_path / "model", "llama", tokenizer)
    write_gguf(tmp_path / "model", tmp_path / "model.gguf", "f16")
    with _llama_cpp(tmp_path / "model.gguf") as post:
        for text in TEXTS:
            body = {"content": text, "add_special": True, "parse_special": True}
            assert post("/tokenize", body)["tokens"] == tokenizer(text)["input_ids"], text


@pytest.mark.slow
def test_completions_are_those_of_transformers(tmp_path: Path) -> None:
    """SmolLM2 gives the same greedy completions, unless the two best tokens are within 0.05 nats."""
    from transformers import AutoTokenizer

    source = smollm2_gguf()
    model = read_gguf_model(source)
    tokenizer = AutoTokenizer.from_pretrained(source.parent, gguf_file=source.name)
    model.save_pretrained(tmp_path / "model")
    tokenizer.save_pretrained(tmp_path / "model")
    write_gguf(tmp_path / "model", tmp_path / "model.gguf", "f32")
    with _llama_cpp(tmp_path / "model.gguf") as post:
        for word in WORDS.split():
            chat = [{"role": "user", "content": f"What is {word}?"}]
            ids = tokenizer.apply_chat_template(chat, add_generation_prompt=True, return_tensors="pt")["input_ids"]
            body = {"prompt": ids[0].tolist(), "n_predict": 24, "temperature": 0, "return_tokens": True}
            answer = post("/completion", body)["tokens"]
            with torch.no_grad():
                logits = model(torch.cat([ids, torch.tensor([answer])], dim=1)).logits[0, ids.shape[1] - 1 : -1]
            best, second = logits.log_softmax(-1).topk(2).values.unbind(-1)
            differs = logits.argmax(-1) != torch.tensor(answer)
            assert not (differs & (best - second > 0.05)).any(), word


def test_llama_cpp_adds_the_exported_system_prompt(tmp_path: Path) -> None:
    folder = build_tiny_model(tmp_path / "model")
    (folder / "chat_template.jinja").write_text(set_default_system(CHATML, AWKWARD_TEXT))
    write_gguf(folder, tmp_path / "model.gguf", "f32")
    question = {"role": "user", "content": "Hi"}
    with _llama_cpp(tmp_path / "model.gguf") as post:
        default = post("/apply-template", {"messages": [question]})["prompt"]
        own = post("/apply-template", {"messages": [{"role": "system", "content": "Mine"}, question]})["prompt"]
    assert default.startswith(f"<|im_start|>system\n{AWKWARD_TEXT}<|im_end|>\n<|im_start|>user")
    assert own == default.replace(AWKWARD_TEXT, "Mine")


@pytest.mark.integration
def test_the_advice_for_a_quantized_file_compares_it_with_the_original(
    tiny_model_dir: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    pytest.importorskip("xllamacpp", reason="run `make setup-dev` to install xllamacpp")
    rows = tmp_path / "rows.jsonl"
    rows.write_text('{"messages": [{"role": "user", "content": "a"}, {"role": "assistant", "content": "b"}]}')
    raylm.export_gguf(tiny_model_dir, tmp_path / "a.gguf", "q8_0")
    advice = caplog.messages[-1].splitlines()[-1]
    with serve_gguf(tmp_path / "a.gguf", context=256, num_threads=1) as url:
        command = advice.replace("http://127.0.0.1:8080", url).replace("TEST_FILE", str(rows))
        assert main([*shlex.split(command)[1:], "max_tokens=4", f"output={tmp_path}/evals"]) == 0


def test_a_file_that_llama_cpp_would_misread_is_not_written(tmp_path: Path) -> None:
    from safetensors.torch import load_file, save_file

    _save_model(tmp_path / "model", "llama", build_tokenizer())
    weights = tmp_path / "model" / "model.safetensors"
    config = tmp_path / "model" / "config.json"
    tensors = load_file(weights)
    name = "model.layers.0.mlp.up_proj.weight"
    large = tensors.pop(name) * 1e8
    save_file(tensors, weights, {"format": "pt"})
    with pytest.raises(ModelError, match=rf"has no weights for {name}"):
        write_gguf(tmp_path / "model", tmp_path / "a.gguf", "f16")
    save_file({**tensors, name: large}, weights, {"format": "pt"})
    with pytest.raises(ModelError, match="too large for f16"):
        write_gguf(tmp_path / "model", tmp_path / "a.gguf", "f16")
    save_file({**tensors, name: large * torch.nan}, weights, {"format": "pt"})
    with pytest.raises(ModelError, match="NaN or infinite"):
        write_gguf(tmp_path / "model", tmp_path / "a.gguf", "f32")
    config.write_text(config.read_text().replace('"silu"', '"gelu"'))
    with pytest.raises(ModelError, match="activation function gelu"):
        write_gguf(tmp_path / "model", tmp_path / "a.gguf", "f16")
    (tmp_path / "model" / "tokenizer.json").unlink()
    config.write_text(config.read_text().replace('"gelu"', '"silu"'))
    with pytest.raises(ModelError, match=r"has no tokenizer\.json"):
        write_gguf(tmp_path / "model", tmp_path / "a.gguf", "f16")
    assert [path.name for path in tmp_path.iterdir()] == ["model"]


@pytest.mark.parametrize("family", ["gemma2", "llama"])
def test_a_tied_output_layer_in_the_files_is_written_only_if_it_differs(family: str, tmp_path: Path) -> None:
    """llama.cpp's Gemma 2 has no output layer."""
    import gguf
    from safetensors.torch import load_file, save_file

    _save_model(tmp_path / "model", family, build_tokenizer())
    weights = tmp_path / "model" / "model.safetensors"
    tensors = {key: tensor.clone() for key, tensor in load_file(weights).items()}
    tensors["lm_head.weight"] = tensors["model.embed_tokens.weight"].clone()
    save_file({**tensors, "model.rotary_emb.inv_freq": torch.ones(2)}, weights, {"format": "pt"})

    def write_names(file: Path) -> set[str]:
        write_gguf(tmp_path / "model", file, "f32")
        return {tensor.name for tensor in gguf.GGUFReader(file).tensors}

    assert "output.weight" not in write_names(tmp_path / "tied.gguf")
    tensors["lm_head.weight"][-1, -1] += 1
    save_file(tensors, weights, {"format": "pt"})
    if family == "llama":
        assert "output.weight" in write_names(tmp_path / "untied.gguf")
    else:
        with pytest.raises(ModelError, match=r"lm_head\.weight.*is not part of"):
            write_names(tmp_path / "untied.gguf")


def test_an_architecture_is_refused_before_its_conversion(
    published: Published, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HF_HOME", str(tmp_path))
    with pytest.raises(ModelError, match="is a GptOssForCausalLM") as raised:
        raylm.export_gguf(published("gpt_oss"), tmp_path / "a.gguf")
    assert raised.value.where == str(published("gpt_oss"))
    assert f"convert_hf_to_gguf.py {published('gpt_oss')} --outfile" in raised.value.remedy
    assert not list(tmp_path.rglob("*.safetensors"))


def _read_advice(model: Path, file: Path, gguf_type: str = "auto") -> list[list[str]]:
    """Returns the commands in the error of a refused export."""
    with pytest.raises(ModelError) as raised:
        raylm.export_gguf(model, file, gguf_type)
    return [shlex.split(line) for line in raised.value.remedy.splitlines()[1:]]


def test_another_family_gets_the_converters_command_for_the_runs_export(tmp_path: Path) -> None:
    from transformers import GPT2Config, GPT2ForSequenceClassification, GPT2LMHeadModel

    run = tmp_path / "Ann's run"
    file = tmp_path / "my model.gguf"
    config = GPT2Config(n_embd=8, n_layer=1, n_head=1, vocab_size=9)
    GPT2LMHeadModel(config).save_pretrained(run / "export")
    converter = [sys.executable, "llama.cpp/convert_hf_to_gguf.py", str(run / "export"), "--outfile"]
    assert _read_advice(run, file)[1:] == [[*converter, str(file), "--outtype", "bf16"]]
    assert _read_advice(run, file, "q8_0")[1:] == [[*converter, str(file), "--outtype", "q8_0"]]
    _, convert, *_, quantize = _read_advice(run, file, "q4_0")
    assert convert == [*converter, f"{tmp_path}/my model.bf16.gguf", "--outtype", "bf16"]
    assert quantize[1:] == [f"{tmp_path}/my model.bf16.gguf", str(file), "Q4_0"]
    GPT2ForSequenceClassification(config).save_pretrained(tmp_path / "reward")
    assert _read_advice(tmp_path / "reward", file) == []


@pytest.mark.parametrize("kind", ["BPE", "WordLevel"])
def test_another_tokenizer_gets_the_converters_command(kind: str, tmp_path: Path) -> None:
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast

    vocabulary = {"a": 0, "b": 1}
    tokenizer = Tokenizer(
        models.BPE(vocabulary, [], unk_token="a") if kind == "BPE" else models.WordLevel(vocabulary, "a")
    )
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    _save_model(tmp_path / "model", "llama", PreTrainedTokenizerFast(tokenizer_object=tokenizer, unk_token="a"))
    _, convert = _read_advice(tmp_path / "model", tmp_path / "a.gguf")
    assert convert[2:5] == [str(tmp_path / "model"), "--outfile", str(tmp_path / "a.gguf")]


def test_the_advice_for_an_adapter_leads_to_a_file(tiny_model_dir: Path, tmp_path: Path) -> None:
    from peft import LoraConfig, get_peft_model
    from transformers import AutoModelForCausalLM

    model = get_peft_model(AutoModelForCausalLM.from_pretrained(tiny_model_dir), LoraConfig(init_lora_weights=False))
    model.save_pretrained(tmp_path / "my run/adapter")
    with pytest.raises(ModelError, match="an adapter") as raised:
        raylm.export_gguf(tmp_path / "my run/adapter", tmp_path / "a.gguf")
    command = raised.value.remedy.partition(": raylm ")[2]
    assert main(shlex.split(command)) == 0
    assert raylm.export_gguf(tmp_path / "my run/adapter-merged", tmp_path / "a.gguf").num_bytes > 0


def test_other_models_and_existing_files_are_refused(tmp_path: Path) -> None:
    from transformers import GPT2Config, GPT2LMHeadModel

    GPT2LMHeadModel(GPT2Config(n_embd=8, n_layer=1, n_head=1, vocab_size=9)).save_pretrained(tmp_path / "gpt2")
    with pytest.raises(ModelError, match="GPT2LMHeadModel"):
        write_gguf(tmp_path / "gpt2", tmp_path / "a.gguf", "bf16")
    with pytest.raises(ModelError, match="Did you mean q8_0"):
        write_gguf(tmp_path / "gpt2", tmp_path / "a.gguf", "q8")
    (tmp_path / "a.gguf").write_text("mine")
    with pytest.raises(ModelError, match="exists"):
        write_gguf(tmp_path / "gpt2", tmp_path / "a.gguf", "bf16")
    assert (tmp_path / "a.gguf").read_text() == "mine"
