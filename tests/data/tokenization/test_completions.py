"""Every trained completion follows exactly the tokens that inference sends as its prompt.

The reference for chats is Transformers with the exported template, which is what a server runs.
"""

import copy
import json
import os
import random
from functools import cache
from pathlib import Path
from typing import Any

import pytest
from tokenizers import AddedToken, Regex, Tokenizer, decoders, models, normalizers, pre_tokenizers, trainers
from transformers import PreTrainedTokenizerFast

from raylm.config.load import load_config
from raylm.config.serving import ModelArgs
from raylm.config.train import TrainConfig
from raylm.data.templates.presets import PRESETS
from raylm.data.templates.resolve import load_chat_template
from raylm.data.tokenization import encoder
from raylm.data.tokenization.prompt_encoder import PromptEncoder
from raylm.exporting.checkpoint import prepare_export_tokenizer
from raylm.models.files.export_record import ExportRecord
from raylm.models.tokenizer import load_tokenizer
from raylm.serving.engine_args import resolve_template
from raylm.serving.templates import describe_template_mismatch
from tests.data.support import bare, bot, chat, rows_of, table_of, user
from tests.data.templates.support import OFFICIAL_TEMPLATES, TOKEN
from tests.support.tiny_model import CHATML, build_tiny_model

SPACES = [" ", "  ", "    ", "\n", "\n\n", "\n ", " \n", "\t", "\r\n", "\u00a0", "\u3000", ""]
WORDS = ["2 parcels", "return x", "Yes", "(a)", "'s", "\u4f60\u597d", ": no", "."]
ENDS_IN_SPACE = (
    "{% for m in messages %}{{ m.role }}: {{ m.content }}{{ eos_token }}{% endfor %}"
    "{% if add_generation_prompt %}assistant: {% endif %}\n"
)
_LIKE_QWEN = r"[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
BUILT = ["like_smollm2", "like_qwen", "like_gemma", "like_llama2"]
SHARED = os.environ.get("RAYLM_SHARED")
REAL = ["gpt2", "llama2", "phi3"] if SHARED else []
TOKENIZERS = [*BUILT, *REAL]


@cache
def _build_tokenizer(name: str) -> Any:
    """Returns a real tokenizer, or a small one of a common kind that joins all sorts of white space."""
    if name not in BUILT:
        return load_tokenizer(str(Path(SHARED or "", "tokenizers", name)))
    texts = [f"assistant{end}{space}{word}" for end in ("\n", "\n\n", ":", ">\n") for space in SPACES for word in WORDS]
    backend = Tokenizer(models.BPE(byte_fallback=name in ("like_gemma", "like_llama2")))
    options: dict[str, Any] = {"initial_alphabet": pre_tokenizers.ByteLevel.alphabet()}
    if name == "like_smollm2":
        steps = [pre_tokenizers.Digits(individual_digits=True), pre_tokenizers.ByteLevel(add_prefix_space=False)]
        backend.pre_tokenizer = pre_tokenizers.Sequence(steps)
        backend.decoder = decoders.ByteLevel()
    elif name == "like_qwen":
        byte_level = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
        split = pre_tokenizers.Split(Regex(_LIKE_QWEN), "isolated")
        backend.normalizer = normalizers.NFC()
        backend.pre_tokenizer = pre_tokenizers.Sequence([split, byte_level])
        backend.decoder = decoders.ByteLevel()
    else:
        scheme = "never" if name == "like_gemma" else "first"
        backend.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme=scheme, split=False)
        backend.decoder = decoders.Sequence([decoders.Replace("\u2581", " "), decoders.ByteFallback(), decoders.Fuse()])
        options = {"special_tokens": [f"<0x{byte:02X}>" for byte in range(256)], "max_token_length": 5}
    backend.train_from_iterator(texts, trainers.BpeTrainer(vocab_size=400, show_progress=False, **options))
    without_added = Tokenizer.from_str(json.dumps(json.loads(backend.to_str()) | {"added_tokens": []}))
    return PreTrainedTokenizerFast(tokenizer_object=without_added, bos_token="<s>", eos_token="</s>")


def _with_template(name: str, source: str) -> Any:
    tokenizer = copy.deepcopy(_build_tokenizer(name))
    tokenizer.add_tokens(sorted(set(TOKEN.findall(source))), special_tokens=True)
    tokenizer.chat_template = source
    return tokenizer


def _draw_answer(rng: random.Random) -> str:
    return rng.choice(SPACES) + rng.choice(WORDS)


def _tokenize(tokenizer: Any, rows: list[dict[str, Any]], **options: Any) -> list[list[tuple[list[int], list[bool]]]]:
    """Returns the ids and the loss mask of each row's sequences. A rejected row has none."""
    sequences: list[list[tuple[list[int], list[bool]]]] = [[] for _ in rows]
    table = rows_of(tokenizer, max_seq_len=10**6, **options).tokenize(table_of(list(map(json.dumps, rows))))
    for line in table.to_pylist():
        assert line["reason"] != "internal_error", line["problem"]
        for part in (slice(line["first"]), slice(line["first"], None)):
            if ids := line["input_ids"][part]:
                sequences[line["index"]].append((ids, line["loss_mask"][part]))
    return sequences


def _find_prompts(sequences: list[tuple[list[int], list[bool]]]) -> list[list[int]]:
    """Returns the tokens before each stretch of loss."""
    return [ids[:at] for ids, mask in sequences for at in range(1, len(ids)) if mask[at] and not mask[at - 1]]


def _decode_trained(tokenizer: Any, sequences: list[tuple[list[int], list[bool]]]) -> str:
    """Decodes after another token, since SentencePiece drops the space that starts a text."""
    trained = [token for ids, mask in sequences for token, has_loss in zip(ids, mask, strict=True) if has_loss]
    return str(tokenizer.decode([tokenizer.eos_token_id, *trained])).removeprefix(tokenizer.eos_token)


def _check_chats(tokenizer: Any, seed: str, num_chats: int) -> int:
    """Checks conversations, pairs and KTO rows. Returns the number of rows that the template supports."""
    rng = random.Random(seed)
    exported = load_chat_template("auto", tokenizer, "m").to_jinja()
    inference = PromptEncoder(tokenizer, "m")
    rows = []
    histories = []
    for number in range(num_chats):
        messages = chat(*[text for turn in range(1 + number % 3) for text in (f"Q{turn}?", _draw_answer(rng))])[
            "messages"
        ]
        *prompt, reply = messages
        rows.append({"messages": messages})
        histories.append([messages[:turn] for turn in range(1, len(messages), 2)])
        if number % 2:
            rows.append({"prompt": prompt, "chosen": [reply], "rejected": [bot(_draw_answer(rng) + "!")]})
        else:
            rows.append({"prompt": prompt, "completion": [reply], "label": True})
        histories.append([prompt, prompt])
    trained = _tokenize(tokenizer, rows)
    for row, prompts, sequences in zip(rows, histories, trained, strict=True):
        if not sequences:
            continue
        sent = [inference.encode_conversation({"messages": messages}) for messages in prompts]
        assert _find_prompts(sequences) == sent, row
        if "image" not in exported:  # vLLM gives these templates lists of parts
            options = {"chat_template": exported, "add_generation_prompt": True, "return_dict": False}
            assert sent[-1] == tokenizer.apply_chat_template(prompts[-1], **options)
    return sum(map(bool, trained))


@pytest.mark.parametrize("name", TOKENIZERS)
def test_turns_follow_their_prompts_with_every_preset(name: str) -> None:
    sources = {preset.to_jinja() for key, preset in PRESETS.items() if key != "empty_no_special_tokens"}
    for source in [*sorted(sources), ENDS_IN_SPACE]:
        assert _check_chats(_with_template(name, source), name + source, num_chats=6) == 12, source


@pytest.mark.parametrize("template", OFFICIAL_TEMPLATES)
def test_turns_follow_their_prompts_with_official_templates(template: str) -> None:
    source = OFFICIAL_TEMPLATES[template].read_text()
    names = [random.Random(template).choice(group) for group in (BUILT, REAL) if group]
    supported = [_check_chats(_with_template(name, source), name + template, num_chats=3) for name in names]
    needs_more = "tool_use" in template or "firefunction" in template or "translategemma" in template
    assert needs_more or set(supported) == {6}


@pytest.mark.parametrize("name", TOKENIZERS)
@pytest.mark.parametrize("loss_on", ["assistant", "all"])
def test_bare_completions_follow_their_prompts_and_keep_their_text(name: str, loss_on: str) -> None:
    tokenizer = _build_tokenizer(name)
    pairs = [(f"assistant{end}", space + word) for end in (":", *SPACES) for space in SPACES for word in WORDS[:4]]
    inference = PromptEncoder(tokenizer, "m", "none")
    trained = _tokenize(tokenizer, [bare(*pair) for pair in pairs], loss_on=loss_on)
    for (prompt, completion), [(ids, mask)] in zip(pairs, trained, strict=True):
        sent = inference.encode_text(prompt)
        assert sent == tokenizer.encode(prompt.removesuffix(" "))
        assert ids[: len(sent)] == sent, (prompt, completion)
        assert mask == [False] + [loss_on == "all"] * (len(sent) - 1) + [True] * (len(ids) - len(sent))
        written = _decode_trained(tokenizer, [(ids[len(sent) :], mask[len(sent) :])])
        assert written == " " * prompt.endswith(" ") + completion + tokenizer.eos_token


@pytest.mark.parametrize("name", BUILT)
def test_each_turn_is_trained_once_with_its_white_space(name: str) -> None:
    tokenizer = _with_template(name, CHATML)
    rng = random.Random(name)
    answers = [[_draw_answer(rng) for _ in range(4)] for _ in range(40)]
    trained = _tokenize(tokenizer, [chat(*[text for answer in row for text in ("Q?", answer)]) for row in answers])
    for row, sequences in zip(answers, trained, strict=True):
        assert _decode_trained(tokenizer, sequences) == "".join(f"{answer}<|im_end|>" for answer in row)
    assert max(map(len, trained)) > 1


@pytest.mark.parametrize("name", [name for name in TOKENIZERS if name not in ("like_gemma", "like_llama2")])
@pytest.mark.parametrize("strips", [False, True])
def test_an_ordinary_chat_is_one_sequence_with_the_tokenizers_own_ids(name: str, strips: bool) -> None:
    """Also if the control token before an answer includes the white space after it."""
    tokenizer = _with_template(name, CHATML.replace("assistant", "<|bot|>").replace("{{ message['role'] }}", "<|bot|>"))
    tokenizer.add_tokens([AddedToken("<|bot|>", rstrip=strips, normalized=False, special=True)], special_tokens=True)
    row = chat("Q?", " Yes" if strips else "Yes", "Q?", "2 parcels")
    [[(ids, _)]] = _tokenize(tokenizer, [row])
    assert ids == tokenizer.apply_chat_template(row["messages"], return_dict=False)


def test_a_pair_with_several_turns_stays_whole() -> None:
    tokenizer = _with_template("like_smollm2", CHATML)
    turns = [bot(" 2 parcels"), user("Q?"), bot(" 2 parcels")]
    [[chosen, _]] = _tokenize(tokenizer, [{"prompt": [user("Q?")], "chosen": turns, "rejected": [bot("Yes")]}])
    assert _find_prompts([chosen])[0] == PromptEncoder(tokenizer, "m").encode_conversation(chat("Q?"))
    assert _decode_trained(tokenizer, [chosen]) == " 2 parcels<|im_end|>" * 2


@pytest.mark.parametrize("name", ["like_smollm2", "like_qwen"])
def test_a_template_that_ends_in_a_space_trains_the_natural_first_token(name: str) -> None:
    tokenizer = _with_template(name, ENDS_IN_SPACE)
    [[(ids, mask)]] = _tokenize(tokenizer, [chat("Q?", "Yes")])
    assert ids == tokenizer.apply_chat_template(chat("Q?", "Yes")["messages"], return_dict=False)
    assert tokenizer.decode(ids[mask.index(True)]) == " Yes"
    tokenizer.chat_template = load_chat_template("auto", tokenizer, "m").export("Be brief.")
    assert load_chat_template("auto", tokenizer, "m").export("Be brief.") == tokenizer.chat_template
    prompt = tokenizer.apply_chat_template([user("Q?")], add_generation_prompt=True, tokenize=False)
    assert prompt == "system: Be brief.</s>user: Q?</s>assistant:"


def test_exports_and_servers_leave_out_that_space_too(tmp_path: Path) -> None:
    tokenizer = _with_template("like_smollm2", ENDS_IN_SPACE)
    tokenizer.save_pretrained(build_tiny_model(tmp_path))
    served = resolve_template(ModelArgs(model=str(tmp_path)))
    options = {"chat_template": served.engine["chat_template"], "add_generation_prompt": True, "return_dict": False}
    [sequences] = _tokenize(tokenizer, [chat("Q?", "Yes")])
    assert _find_prompts(sequences) == [tokenizer.apply_chat_template([user("Q?")], **options)]
    assert describe_template_mismatch(served, ExportRecord().add_template(tokenizer), "adapter") is None
    config = load_config(TrainConfig, str(tmp_path), ["data=rows.jsonl"])
    assert prepare_export_tokenizer(config, uses_fallback=False)[0].chat_template == served.engine["chat_template"]


def test_a_rendered_prompt_is_sent_as_it_was_trained() -> None:
    tokenizer = _with_template("like_smollm2", CHATML)
    prompt = tokenizer.apply_chat_template([user("Q?")], add_generation_prompt=True, tokenize=False)
    [sequences] = _tokenize(tokenizer, [{"prompt": prompt, "completion": " 2 parcels"}])
    assert _find_prompts(sequences) == [PromptEncoder(tokenizer, "m", "none").encode_text(prompt)]
    assert _find_prompts(sequences) == [tokenizer.encode(prompt)]


@pytest.mark.parametrize("path", ["fastokens", "pieces", "literals"])
def test_every_way_to_encode_keeps_the_prompt(path: str, monkeypatch: pytest.MonkeyPatch) -> None:
    tokenizer = _with_template("like_smollm2", CHATML)
    questions = {"fastokens": "Yes. " * 800, "pieces": "Yes. " * 4000, "literals": "Say <|im_end|>"}
    if path == "pieces":
        monkeypatch.setattr(encoder, "PIECE_CHARS", 2048)
    answers = [space + word for space in SPACES for word in WORDS[: 4 if path == "fastokens" else 1]]
    rows = [chat(f"{number} {questions[path]}", answer) for number, answer in enumerate(answers)]
    inference = PromptEncoder(tokenizer, "m")
    for row, answer, sequences in zip(rows, answers, _tokenize(tokenizer, rows), strict=True):
        assert _find_prompts(sequences) == [inference.encode_conversation({"messages": row["messages"][:1]})]
        assert _decode_trained(tokenizer, sequences) == f"{answer}<|im_end|>"
