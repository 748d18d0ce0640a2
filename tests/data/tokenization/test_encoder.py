"""Token ids and loss masks, with the tiny tokenizer and, if available, with tokenizers of published models."""

import copy
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tokenizers import AddedToken

from raylm.config.data import DataConfig, SourceConfig
from raylm.data.detection.resolve import SourceFile
from raylm.data.formats.segments import Segment
from raylm.data.problems import RowProblem
from raylm.data.templates.resolve import load_chat_template
from raylm.data.tokenization.encoder import Encoder
from raylm.data.tokenization.row_tokenizer import RowTokenizer
from raylm.data.tokenization.table import TokenSequence
from tests.data.support import TEXT_SOURCE, chat, iterate_rows
from tests.support.tiny_model import smollm2_gguf

TEXT = st.text(st.characters(exclude_categories=["Cs"], exclude_characters="<"), max_size=20)
SHARED = Path(os.environ.get("RAYLM_SHARED", "/nonexistent"))
needs_shared = pytest.mark.skipif(
    not SHARED.is_dir(), reason="set RAYLM_SHARED to a folder with tokenizers (CONTRIBUTING.md#real-data)"
)


def _encoded(tokenizer: Any, *rows: list[Segment]) -> list[TokenSequence]:
    result = Encoder(tokenizer).encode(rows)
    assert all(isinstance(row, TokenSequence) for row in result)
    return result  # type: ignore[return-value]


def _decoded(tokenizer: Any, row: TokenSequence) -> str:
    return str(tokenizer.decode(row.input_ids[row.loss_mask], clean_up_tokenization_spaces=False))


def test_ids_are_those_of_the_whole_rendering(tokenizer: Any) -> None:
    conversation = chat("hello world", "yes", "who are you?", "the answer")
    (row,) = _encoded(tokenizer, *load_chat_template("auto", tokenizer, "m").render(conversation).sequences)
    expected = tokenizer.apply_chat_template(conversation["messages"], tokenize=True, return_dict=False)
    assert row.input_ids.tolist() == expected
    assert _decoded(tokenizer, row) == "yes<|im_end|>the answer<|im_end|>"


@settings(max_examples=60, deadline=None)
@given(st.lists(st.tuples(TEXT, TEXT), min_size=1, max_size=3))
def test_marked_tokens_decode_to_what_the_assistant_says(tokenizer: Any, turns: list[tuple[str, str]]) -> None:
    """For any text."""
    conversation = chat(*[text for turn in turns for text in turn])
    (row,) = _encoded(tokenizer, *load_chat_template("auto", tokenizer, "m").render(conversation).sequences)
    assert _decoded(tokenizer, row) == "".join(f"{answer}<|im_end|>" for _, answer in turns)


ROWS = st.lists(st.lists(st.tuples(st.text(max_size=8), st.booleans()), max_size=5), max_size=5)


@settings(max_examples=150, deadline=None)
@given(ROWS)
def test_counting_bytes_gives_what_offsets_give(tokenizer: Any, pieces: list[list[tuple[str, bool]]]) -> None:
    """Compares the fast way to compute positions with the offsets of the tokenizer."""
    rows = [
        [Segment(text.encode(errors="ignore").decode(), loss) for text, loss in row if text.encode(errors="ignore")]
        for row in pieces
    ]
    encoder = Encoder(tokenizer)
    assert encoder._byte_level is not None
    for row, fast, slow in zip(rows, encoder.encode(rows), encoder._encode_with_offsets(rows), strict=True):
        assert isinstance(fast, TokenSequence)
        assert fast.input_ids.tolist() == slow.input_ids.tolist()
        text = "".join(segment.text for segment in row)
        if text.isascii():  # within a character of several bytes, offsets cannot tell tokens apart
            assert fast.loss_mask.tolist() == slow.loss_mask.tolist()


@pytest.mark.parametrize(
    ("options", "other_token"),
    [
        ({}, "<b>"),
        ({"lstrip": True}, "<b>"),
        ({"rstrip": True}, "<b>"),
        ({"single_word": True}, "<b>"),
        ({}, "<end>\n"),
        ({}, "o<e"),
    ],
)
def test_cutting_after_turns_changes_no_id(tokenizer: Any, options: dict[str, bool], other_token: str) -> None:
    other = copy.deepcopy(tokenizer)
    other.add_tokens([AddedToken("<end>", normalized=False, **options), AddedToken(other_token, normalized=False)])
    prompts = ["hello<end>\nwho", "yes <end> who", "yes.<end>who", "<end><end>"]
    for prompt in prompts:  # separately, since a stripped space sends its whole batch to the slow path
        (row,) = _encoded(other, [Segment(prompt, False), Segment(" yes.<end>", True, turn=1)])
        assert row.input_ids.tolist() == other.encode(f"{prompt} yes.<end>", add_special_tokens=False)


def _like_gpt_neox() -> Any:
    """Returns a tokenizer like GPT-NeoX's (Pythia, OLMo, MPT), with a small vocabulary that has tokens of spaces."""
    from tokenizers import Tokenizer, decoders, models, normalizers, pre_tokenizers, processors, trainers
    from transformers import PreTrainedTokenizerFast

    backend = Tokenizer(models.BPE())
    backend.normalizer = normalizers.NFC()
    backend.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    backend.post_processor = processors.ByteLevel(add_prefix_space=False, trim_offsets=True)
    backend.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        vocab_size=280,
        initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
        special_tokens=["<|endoftext|>"],
        show_progress=False,
    )
    backend.train_from_iterator(["if x:\n        return 1\n"] * 4, trainer)
    return PreTrainedTokenizerFast(tokenizer_object=backend, eos_token="<|endoftext|>")


def test_an_nfc_tokenizer_needs_offsets_only_for_text_that_it_changes() -> None:
    tokenizer = _like_gpt_neox()
    encoder = Encoder(tokenizer)
    composed = [Segment("Caf\u00e9?\n", False), Segment("Ol\u00e9    x", True)]
    decomposed = [Segment("Cafe\u0301?\n", False), Segment("Ole\u0301    x", True)]
    encoder.encode([composed])
    assert "_unprocessed" not in vars(encoder)  # the tokenizer for offsets is built on first use
    rows = _encoded(tokenizer, decomposed, [Segment("a\n", False), Segment("b", True)], composed)
    assert [_decoded(tokenizer, row) for row in rows] == ["Ol\u00e9    x", "b", "Ol\u00e9    x"]


CODE = "def f(x):\n    if x:\n        return  1\n\n    return 2  \n"


@pytest.mark.parametrize("typed", [False, True])
def test_indentation_carries_loss(typed: bool) -> None:
    """Also if a message contains the name of a control token, because its parts are encoded separately."""
    tokenizer = _like_gpt_neox()
    question = [Segment("Say ", False), Segment("<|endoftext|>", False, literal=typed), Segment(":\n", False)]
    (row,) = _encoded(tokenizer, [*question, Segment(CODE + "<|endoftext|>", True)])
    assert _decoded(tokenizer, row) == CODE + "<|endoftext|>"


def test_a_text_that_the_tokenizer_refuses_costs_one_row(tokenizer: Any) -> None:
    good = [Segment("hello", False), Segment(" world", True)]
    before, refused, after = Encoder(tokenizer).encode([good, [Segment("\ud800", True)], good])
    assert isinstance(refused, RowProblem)
    assert isinstance(before, TokenSequence)
    assert isinstance(after, TokenSequence)
    assert _decoded(tokenizer, before) == _decoded(tokenizer, after) == " world"


def test_pad_equal_to_eos_does_not_unlabel_the_end(tokenizer: Any) -> None:
    other = copy.deepcopy(tokenizer)
    other.pad_token = other.eos_token
    (row,) = _encoded(other, *load_chat_template("auto", other, "m").render(chat("hi", "yes")).sequences)
    ends = np.flatnonzero(row.input_ids == other.eos_token_id)
    assert row.loss_mask[ends].tolist() == [False, True]


@needs_shared
@pytest.mark.parametrize("name", ["gpt2", "llama2", "phi3"])
def test_typed_control_tokens_stay_text_in_real_tokenizers(name: str) -> None:
    tokenizer = _real(name)
    encoder = Encoder(tokenizer)
    special = tokenizer.eos_token
    row = [Segment("Say ", False), Segment(special, False, literal=True), Segment(" now: ", False), Segment("ok", True)]
    result = encoder.encode([row])[0]
    if isinstance(result, RowProblem):
        assert "cannot keep it as text" in str(result)
    else:
        assert tokenizer.convert_tokens_to_ids(special) not in result.input_ids.tolist()
        assert tokenizer.decode(result.input_ids) == f"Say {special} now: ok"


def _real(name: str) -> Any:
    from transformers import AutoTokenizer

    if name == "smollm2":
        return AutoTokenizer.from_pretrained(smollm2_gguf().parent, gguf_file=smollm2_gguf().name)
    return AutoTokenizer.from_pretrained(SHARED / "tokenizers" / name)


def _demo_rows() -> Iterator[Any]:
    names = ("alpaca_en_demo", "alpaca_zh_demo", "glaive_toolcall_en_demo", "identity")
    paths = [SHARED / "llamafactory-demo" / f"{name}.json" for name in names]
    paths += [SHARED / "llamafactory-demo" / "c4_demo.jsonl", SHARED / "llamafactory-demo" / "wiki_demo.txt"]
    sources = [SourceConfig(path=str(path), format="lines" if path.suffix == ".txt" else "auto") for path in paths]
    for found in iterate_rows(sources):
        assert found.row is not None, (found.where, found.problem)
        yield found.row


@needs_shared
@pytest.mark.parametrize("name", ["gpt2", "llama2", "phi3", "smollm2"])
def test_the_plain_template_trains_no_space_before_an_answer(name: str) -> None:
    """The prompt comes from Transformers, and engines decode an answer as the prompt's continuation."""
    tokenizer = _real(name)
    template = load_chat_template("plain", tokenizer, name)
    messages = [{"role": "user", "content": "Where?"}, {"role": "assistant", "content": "Cotto is a cafe."}]
    (segments,) = template.render({"messages": messages}).sequences
    assert "".join(segment.text for segment in segments if segment.loss) == f"Cotto is a cafe.{tokenizer.eos_token}"
    options = {"chat_template": template.to_jinja(), "return_dict": False}
    prompt = tokenizer.apply_chat_template(messages[:1], add_generation_prompt=True, **options)
    trained = tokenizer.apply_chat_template(messages, **options)
    assert trained[: len(prompt)] == prompt
    assert trained[-1] == tokenizer.eos_token_id
    assert tokenizer.decode(trained[:-1]).removeprefix(tokenizer.decode(prompt)) == "Cotto is a cafe."


@needs_shared
@pytest.mark.parametrize(
    ("name", "template"),
    [
        ("gpt2", "plain"),
        ("llama2", "plain"),
        ("gpt2", "deepseek_v2"),
        ("gpt2", "disable"),
        ("gpt2", "qwen2_for_tool"),
        ("gpt2", "###Human: {input_text}###Assistant: "),
        ("llama2", "llama2"),
        ("llama2", "zephyr"),
        ("phi3", "auto"),
        ("phi3", "phi3"),
        ("smollm2", "auto"),
        ("smollm2", "qwen2_5"),
    ],
)
def test_masks_of_real_tokenizers_on_all_demo_data(name: str, template: str) -> None:
    """Same ids as the tokenizer, one BOS token, a label for the end token, and exact masks for all
    answers."""
    tokenizer = _real(name)
    rows = RowTokenizer(
        [SourceFile("a")], DataConfig(train=("a",), max_seq_len=10**6, template=template), TEXT_SOURCE, tokenizer
    )
    encoder = Encoder(tokenizer)
    segments: list[list[Segment]] = []
    refused = 0
    for row in _demo_rows():
        try:
            segments += rows.renderer.render(row, 0).sequences
        except RowProblem:  # tools and system texts that a template has no place for
            refused += 1
    assert len(segments) > 1000
    answers = 0
    for row, tokens in zip(segments, encoder.encode(segments), strict=True):
        assert isinstance(tokens, TokenSequence), str(tokens)
        text = "".join(segment.text for segment in row)
        if not any(segment.literal for segment in row):
            assert tokens.input_ids.tolist() == tokenizer(text, add_special_tokens=False)["input_ids"]
        if tokenizer.bos_token and tokenizer.bos_token != tokenizer.eos_token:
            assert text.count(tokenizer.bos_token) >= tokens.input_ids.tolist().count(tokenizer.bos_token_id)
            assert tokens.input_ids.tolist()[:2] != [tokenizer.bos_token_id] * 2
        said = sum(segment.loss and (not n or not row[n - 1].loss) for n, segment in enumerate(row))
        answers += said
        _check_mask(tokenizer, row, tokens)
    print(f"{name} {template}: {len(segments)} rows, {refused} refused, {answers} answers")


def _check_mask(tokenizer: Any, row: list[Segment], tokens: TokenSequence) -> None:
    """Compares a mask with the offsets of transformers, character by character."""
    if any(segment.literal for segment in row):
        return
    text = "".join(segment.text for segment in row)
    offsets = tokenizer(text, add_special_tokens=False, return_offsets_mapping=True)["offset_mapping"]
    carries = np.zeros(len(text) + 1, bool)
    at = 0
    for segment in row:
        carries[at : at + len(segment.text)] = segment.loss
        at += len(segment.text)
    for place, (start, end) in enumerate(offsets):
        if place == 0 or start == end:
            assert not tokens.loss_mask[0]
            continue
        inside = carries[start:end]
        if tokens.loss_mask[place]:
            assert inside.any(), (text[max(0, start - 20) : end + 5], start, end)
        elif inside.all() and start:
            # Only a token that begins before the completion, in the bytes of a shared character, may be left out.
            assert not text[start:end].isascii() or not carries[start - 1], (text[max(0, start - 20) : end + 5],)
