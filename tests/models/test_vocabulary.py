"""Models with new tokens: unchanged old embeddings, new embeddings, and loading with transformers and vLLM."""

import json
from itertools import compress
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM, AutoTokenizer

import raylm
from raylm.cli import main
from raylm.config.data import DataConfig
from raylm.data.streaming.window_reader import tokenize_all
from raylm.data.tokenization.source import TokenizerSource
from raylm.errors import ConfigError, DataError, ModelError, RaylmError
from raylm.models.vision import PROCESSOR_FILES
from raylm.models.vocabulary import extend_embeddings, get_new_token_ids
from tests.data.support import chat, open_train, write_rows
from tests.support.tiny_model import build_tiny_model, build_tokenizer
from tests.support.vllm_programs import VllmPrograms

TEXTS = ["the whales sing to other whales, and the smaller whales listen.", "every whale has a song."]
EMBEDDING = "model.embed_tokens.weight"
HEAD = "lm_head.weight"


@pytest.fixture
def corpus(tmp_path: Path) -> Path:
    path = tmp_path / "corpus.txt"
    path.write_text("".join(f"{text}\n" for text in TEXTS * 9))
    return path


def _extend(base: Path, target: Path, **options: Any) -> Any:
    return raylm.extend_vocabulary({"model": str(base), "output": str(target), **options})


def _weights(folder: Path) -> dict[str, torch.Tensor]:
    return load_file(folder / "model.safetensors")


@pytest.mark.parametrize("tied", [True, False])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_new_embeddings_are_the_mean_of_what_their_text_was_and_all_else_is_the_same(
    tmp_path: Path, corpus: Path, tied: bool, dtype: torch.dtype
) -> None:
    base = build_tiny_model(tmp_path / "base", tie_word_embeddings=tied)
    output = tmp_path / "out"
    AutoModelForCausalLM.from_pretrained(base).to(dtype).save_pretrained(base)
    result = _extend(base, output, corpus=str(corpus), size=20, special=["<|act|>"], tokens=["blowhole"])
    before = _weights(base)
    after = _weights(output)
    assert before.keys() == after.keys()
    assert (HEAD in after) is not tied
    rows = before[EMBEDDING].shape[0]
    assert (result.vocab_size_before, result.vocab_size, result.first_new_id) == (rows, rows + 22, rows)
    old = AutoTokenizer.from_pretrained(base)
    new = AutoTokenizer.from_pretrained(output)
    assert len(new) == rows + 22
    for name, tensor in before.items():
        assert after[name].dtype == dtype
        assert torch.equal(after[name][: len(tensor)], tensor), name
        assert name in (EMBEDDING, HEAD) or len(after[name]) == len(tensor)
    checked = 0
    for number in range(rows, rows + 22):
        text = new.decode([number])
        parts = old.encode(text, add_special_tokens=False)  # the same alone as in the corpus, for most
        if new.encode(text, add_special_tokens=False) != [number]:
            continue
        for name in {EMBEDDING, HEAD} & after.keys():
            expected = sum(before[name][part].double() for part in parts) / len(parts)
            torch.testing.assert_close(
                after[name][number].double(), expected, atol=1e-7 if dtype == torch.float32 else 1e-2, rtol=1e-5
            )
        checked += 1
    assert checked >= 15
    model = AutoModelForCausalLM.from_pretrained(output)
    assert model.config.vocab_size == model.get_input_embeddings().weight.shape[0] == rows + 22
    assert (model.lm_head.weight is model.model.embed_tokens.weight) is tied
    assert get_new_token_ids(model.config) == range(rows, rows + 22)


@torch.no_grad()
def test_a_text_without_new_pieces_has_the_same_logits_for_the_old_tokens(tmp_path: Path, corpus: Path) -> None:
    base = build_tiny_model(tmp_path / "base")
    output = tmp_path / "out"
    _extend(base, output, corpus=str(corpus), size=10)
    ids = torch.tensor([AutoTokenizer.from_pretrained(output).encode("hello world")])
    old, new = (AutoModelForCausalLM.from_pretrained(folder)(input_ids=ids).logits for folder in (base, output))
    torch.testing.assert_close(new[..., : old.shape[-1]], old, rtol=0, atol=1e-6)


def test_the_bias_of_an_output_layer_is_extended_alike() -> None:
    from transformers import PhiConfig, PhiForCausalLM

    torch.manual_seed(0)
    model = PhiForCausalLM(
        PhiConfig(vocab_size=20, hidden_size=16, intermediate_size=16, num_hidden_layers=1, num_attention_heads=2)
    )
    torch.nn.init.normal_(model.lm_head.bias)
    weight = model.lm_head.weight.clone()
    bias = model.lm_head.bias.clone()
    extend_embeddings(model, {20: (3, 5), 21: (7,)}, vocab_size=22)
    assert torch.equal(model.lm_head.weight[:20], weight)
    assert torch.equal(model.lm_head.bias[:20], bias)
    torch.testing.assert_close(model.lm_head.bias[20:], torch.stack([(bias[3] + bias[5]) / 2, bias[7]]))
    torch.testing.assert_close(model.lm_head.weight[20:], torch.stack([(weight[3] + weight[5]) / 2, weight[7]]))


def test_rows_that_a_model_has_to_spare_are_used_first(tmp_path: Path) -> None:
    tokens = len(build_tokenizer())
    base = build_tiny_model(tmp_path / "base", vocab_size=tokens + 4)
    output = tmp_path / "out"
    result = _extend(base, output, special=["<|act|>", "<|obs|>"])
    assert (result.vocab_size, result.first_new_id) == (tokens + 4, tokens)
    before = _weights(base)[EMBEDDING]
    after = _weights(output)[EMBEDDING]
    assert torch.equal(after[:tokens], before[:tokens])
    assert torch.equal(after[tokens + 2 :], before[tokens + 2 :])
    parts = AutoTokenizer.from_pretrained(base).encode("<|obs|>")
    torch.testing.assert_close(after[tokens + 1], before[parts].mean(0))


@pytest.mark.parametrize(
    ("options", "kind", "message"),
    [
        ({}, ConfigError, "set corpus, tokens or special"),
        ({"size": 3, "tokens": ["x y"]}, ConfigError, "corpus needs size, and vice versa"),
        ({"tokens": ["ab", "ab"]}, ConfigError, "token 'ab' is listed twice"),
        ({"tokens": ["ab "]}, ConfigError, "token 'ab ' is empty, or begins or ends with whitespace"),
        ({"tokens": [""]}, ConfigError, "token '' is empty"),
        ({"tokens": ["hello"]}, DataError, "is already in the vocabulary of"),
        ({"corpus": "absent.txt", "size": 3}, DataError, "absent.txt: there is no such file"),
        (
            {"corpus": "CORPUS", "size": 3, "min_frequency": 10**6},
            DataError,
            "has only 0 candidate tokens that would save at least",
        ),
        ({"special": ["<|a|>"], "model": "./absent"}, ModelError, "there is no such file or folder"),
        ({"special": ["<|a|>"], "output": "OCCUPIED"}, ModelError, "exists and is not an empty folder"),
    ],
)
def test_faults_are_found_before_weights_load(
    tiny_model_dir: Path,
    tmp_path: Path,
    corpus: Path,
    monkeypatch: pytest.MonkeyPatch,
    options: dict[str, Any],
    kind: type[RaylmError],
    message: str,
) -> None:
    monkeypatch.setattr(
        "raylm.exporting.vocabulary.extend.load_as_stored", lambda section: pytest.fail("weights were loaded")
    )
    (tmp_path / "occupied").mkdir()
    (tmp_path / "occupied" / "file").touch()
    places = {"CORPUS": str(corpus), "OCCUPIED": str(tmp_path / "occupied")}
    given = {key: places.get(value, value) if isinstance(value, str) else value for key, value in options.items()}
    with pytest.raises(kind, match=message):
        _extend(tiny_model_dir, tmp_path / "out", **given)
    assert not (tmp_path / "out").exists()


def test_an_adapter_and_a_quantised_model_are_refused(tmp_path: Path, tiny_model_dir: Path) -> None:
    base = build_tiny_model(tmp_path / "base")
    tree = json.loads((base / "config.json").read_text())
    (base / "config.json").write_text(json.dumps({**tree, "quantization_config": {"quant_method": "gptq", "bits": 4}}))
    with pytest.raises(ModelError, match="is quantized"):
        _extend(base, tmp_path / "out", special=["<|a|>"])
    (base / "adapter_config.json").write_text("{}")
    with pytest.raises(ModelError, match="is an adapter"):
        _extend(base, tmp_path / "out", special=["<|a|>"])


def test_the_folder_is_whole_or_absent_and_keeps_what_lay_beside(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    base = build_tiny_model(tmp_path / "base")
    output = tmp_path / "out"
    (base / "LICENSE.txt").write_text("free")
    (base / "generation_config.json").write_text(json.dumps({"eos_token_id": 2, "max_length": 77}))
    output.mkdir()  # an empty folder may be there
    with monkeypatch.context() as patched:
        patched.setattr("raylm.exporting.vocabulary.tokenizer.load_tokenizer", lambda folder: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            _extend(base, output, special=["<|act|>"])
    assert list(output.iterdir()) == []
    assert {path.name for path in tmp_path.iterdir()} == {"base", "out"}
    _extend(base, output, special=["<|act|>"])
    assert (output / "LICENSE.txt").read_text() == "free"
    assert json.loads((output / "generation_config.json").read_text())["max_length"] == 77
    assert AutoTokenizer.from_pretrained(output).chat_template == AutoTokenizer.from_pretrained(base).chat_template
    assert not list(output.glob("*.bin"))


def test_a_second_extension_adds_to_the_new_tokens(tmp_path: Path, corpus: Path) -> None:
    base = build_tiny_model(tmp_path / "base")
    one = _extend(base, tmp_path / "one", special=["<|act|>"])
    two = _extend(tmp_path / "one", tmp_path / "two", corpus=str(corpus), size=8)
    config = AutoModelForCausalLM.from_pretrained(tmp_path / "two").config
    assert get_new_token_ids(config) == range(one.first_new_id, two.vocab_size)


def test_an_extended_vision_language_model_keeps_its_image_processor(vision_model_dir: Path, tmp_path: Path) -> None:
    _extend(vision_model_dir, tmp_path / "out", tokens=["blowhole"])
    files = [file for file in PROCESSOR_FILES if (vision_model_dir / file).is_file()]
    assert files
    assert all((tmp_path / "out" / file).read_text() == (vision_model_dir / file).read_text() for file in files)


def test_the_command_line(tmp_path: Path, corpus: Path, capsys: pytest.CaptureFixture[str]) -> None:
    base = build_tiny_model(tmp_path / "base")
    listed = tmp_path / "tokens.txt"
    listed.write_text("blowhole\ndeep sea\n")
    command = ["vocab", "extend", str(base), "--json", "--output"]
    options = ["--corpus", str(corpus), "--size", "7", "--min-frequency", "3", "--tokens-file", str(listed)]
    assert main([*command, str(tmp_path / "out"), *options, "--special", "[<|act|>, <|obs|>]"]) == 0
    result = json.loads(capsys.readouterr().out)
    assert (result["tokens"], result["learned_tokens"]) == (4, 7)
    assert result["vocab_size"] - result["vocab_size_before"] == 11
    tokenizer = AutoTokenizer.from_pretrained(tmp_path / "out")
    assert tokenizer.convert_ids_to_tokens(list(range(result["first_new_id"], result["first_new_id"] + 4))) == [
        "<|act|>",
        "<|obs|>",
        "blowhole",
        "deep sea",
    ]
    assert main([*command, str(tmp_path / "other"), "--tokens", str(listed)]) == 2
    assert main([*command, str(tmp_path / "other"), "--special", "[INST]"]) == 0
    assert "[INST]" in AutoTokenizer.from_pretrained(tmp_path / "other").get_added_vocab()
    assert main([*command, str(tmp_path / "out"), "--special", "<|x|>"]) == 2
    said = capsys.readouterr().err.splitlines()[-1]
    assert said.startswith(f"error: {tmp_path / 'out'}: exists and is not an empty folder.")


def test_vllm_loads_the_folder_and_samples_tokens_only(vllm: VllmPrograms, tmp_path: Path, corpus: Path) -> None:
    base = build_tiny_model(tmp_path / "base", hidden_size=128)
    output = tmp_path / "out"
    _extend(base, output, corpus=str(corpus), size=20, special=["<|act|>"])
    code = f"""
import json
from vllm import LLM, SamplingParams
engine = LLM(model={str(output)!r}, dtype="float32", max_model_len=128, enforce_eager=True, disable_log_stats=True)
hot = SamplingParams(max_tokens=100, temperature=2.0, seed=0, ignore_eos=True, n=8)
best = SamplingParams(max_tokens=8, temperature=0.0)
sampled = [list(o.token_ids) for o in engine.generate([{TEXTS[0]!r}], hot, use_tqdm=False)[0].outputs]
greedy = engine.generate([{TEXTS[0]!r}], best, use_tqdm=False)[0]
print("RESULT" + json.dumps([sampled, greedy.prompt_token_ids, list(greedy.outputs[0].token_ids)]))
"""
    environment = {"VLLM_CPU_KVCACHE_SPACE": "1", "VLLM_ENABLE_V1_MULTIPROCESSING": "0"}
    [line] = [line for line in vllm.run(code, tmp_path, **environment).splitlines() if line.startswith("RESULT")]
    sampled, prompt, greedy = json.loads(line.removeprefix("RESULT"))
    tokenizer = AutoTokenizer.from_pretrained(output)
    assert prompt == tokenizer.encode(TEXTS[0])
    flat = [number for ids in sampled for number in ids]
    assert max(flat) >= len(build_tokenizer())
    assert max(flat) < len(tokenizer)
    model = AutoModelForCausalLM.from_pretrained(output)
    expected = model.generate(torch.tensor([prompt]), do_sample=False, max_new_tokens=8)[0, len(prompt) :].tolist()
    assert greedy[: len(expected)] == expected


def test_added_tags_are_trained_as_tokens_and_appear_in_answers(tiny_model_dir: Path, tmp_path: Path) -> None:
    assert main(["vocab", "extend", str(tiny_model_dir), "--output", str(tmp_path), "--tokens", "[<sum>, </sum>]"]) == 0
    data = DataConfig(train=str(write_rows(tmp_path / "rows.jsonl", [chat("2 + 2?", "<sum>4</sum>")])))
    source = TokenizerSource(str(tmp_path), "extended")
    (row,) = tokenize_all(open_train(data, source))[0].stored.to_pylist()
    trained = list(compress(row["input_ids"], row["loss_mask"]))
    tokenizer = source.load()
    assert tokenizer.convert_ids_to_tokens(trained) == ["<sum>", "4", "</sum>", "<|im_end|>"]
    assert tokenizer.decode(trained, skip_special_tokens=True) == "<sum>4</sum>"
