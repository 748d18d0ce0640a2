import json
import random
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
from tokenizers import Tokenizer, normalizers, trainers
from tokenizers.models import BPE
from transformers import PreTrainedTokenizerFast

from raylm.data.formats.segments import Segment, count_chars
from raylm.data.lengths import fit_length
from raylm.data.templates.jinja import JinjaRenderer
from raylm.data.tokenization import encoder, long_rows
from raylm.data.tokenization.encoder import Encoder
from raylm.data.tokenization.row_tokenizer import RowTokenizer
from tests.data.support import bot, chat, make_data_config, open_train, rows_of, table_of, user, write_rows

WORDS = ["hello", "world,", "who", "are", "you?", "yes", "12345", "\u00e9t\u00e9", "\u4f60\u597d", "\n", " "]
TRUNCATIONS = ["split", "keep_start", "keep_end"]


@dataclass
class Work:
    """How many messages the template was given, and the length of each text that the tokenizer was given."""

    num_messages: int = 0
    text_lengths: list[int] = field(default_factory=list)


@pytest.fixture
def work(monkeypatch: pytest.MonkeyPatch) -> Work:
    counts = Work()
    render = JinjaRenderer.__call__
    build_sequences = Encoder._build_sequences

    def count_messages(self: Any, messages: Any, *args: Any, **options: Any) -> str:
        counts.num_messages += len(messages)
        return render(self, messages, *args, **options)

    def count_text(self: Any, rows: Any, *args: Any) -> Any:
        counts.text_lengths.append(sum(map(count_chars, rows)))
        return build_sequences(self, rows, *args)

    monkeypatch.setattr(JinjaRenderer, "__call__", count_messages)
    monkeypatch.setattr(Encoder, "_build_sequences", count_text)
    return counts


def tokenize(rows: RowTokenizer, *instances: Any) -> dict[str, list[Any]]:
    return dict(rows.tokenize(table_of([json.dumps(row) for row in instances])).to_pydict())


def draw_text(rng: random.Random, num_words: int) -> str:
    return " ".join(["yes", *rng.choices(WORDS, k=num_words)])


def draw_chat(rng: random.Random) -> dict[str, Any]:
    messages = []
    for _ in range(10):
        thinking = rng.choice([""] * 9 + [f"<think>\n{draw_text(rng, 9)}\n</think>\n\n"])
        messages += [user(draw_text(rng, 2)), bot(thinking + draw_text(rng, 2), train=rng.random() < 0.8)]
    return {"system": rng.choice(["", "be kind"]), "messages": messages}


@pytest.mark.parametrize("template", ["auto", "qwen3"])
@pytest.mark.parametrize("truncation", TRUNCATIONS)
def test_dropping_turns_early_changes_no_token(
    tokenizer: Any, template: str, truncation: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng = random.Random(0)
    chats = [draw_chat(rng) for _ in range(6)]
    rows = rows_of(tokenizer, template, max_seq_len=128, truncation=truncation)
    monkeypatch.setattr(long_rows.RowShortener, "_is_long_chat", lambda *args: True)
    shortened = tokenize(rows, *chats)
    monkeypatch.setattr(long_rows.RowShortener, "_is_too_long", lambda *args: False)
    whole = tokenize(rows, *chats)
    for column in ("input_ids", "loss_mask", "reason", "prompt"):
        assert shortened[column] == whole[column]


@pytest.mark.parametrize("truncation", TRUNCATIONS)
def test_dropped_turns_are_rendered_only_a_few_times(tokenizer: Any, truncation: str, work: Work) -> None:
    columns = tokenize(rows_of(tokenizer, max_seq_len=128, truncation=truncation), chat(*["yes"] * 2000))
    assert columns["reason"] == ["too_long" if truncation == "split" else ""]
    assert work.num_messages < 3 * 2000
    message = "<|im_start|>user\nyes<|im_end|>\n<|im_start|>assistant\nyes<|im_end|>\n"
    assert columns["dropped_tokens"][0] == pytest.approx(1000 * len(tokenizer.encode(message)), rel=0.15)


def test_a_long_chat_that_fits_is_encoded_only_once(tokenizer: Any, work: Work) -> None:
    assert tokenize(rows_of(tokenizer, max_seq_len=4096), chat(*["yes"] * 100))["reason"] == [""]
    assert len(work.text_lengths) == 1


@pytest.mark.parametrize("truncation", TRUNCATIONS)
def test_a_huge_row_is_tokenized_only_at_its_start(tokenizer: Any, truncation: str, work: Work) -> None:
    rows = rows_of(tokenizer, truncation=truncation)
    huge = tokenize(rows, chat("hi", "hello world " * 400_000))
    assert sum(work.text_lengths) < 300_000
    small = tokenize(rows, chat("hi", "hello world " * 4000))
    assert (huge["input_ids"], huge["loss_mask"]) == (small["input_ids"], small["loss_mask"])
    assert huge["dropped_tokens"][0] == pytest.approx(100 * small["dropped_tokens"][0], rel=0.1)


def test_the_default_length_is_found_without_tokenizing_outliers(
    tiny_model_dir: Path, tmp_path: Path, work: Work
) -> None:
    outliers = [chat("hi", "hello world " * 400_000), chat(*["yes"] * 4000)]
    file = write_rows(tmp_path / "rows.jsonl", [chat("hi", "yes")] * 400 + outliers)
    dataset = open_train(make_data_config(tmp_path, file), tiny_model_dir)
    assert fit_length(dataset, at_least=600, context=10**6, skips_outliers=True) == 600
    assert sum(work.text_lengths) < 400_000
    assert work.num_messages < 100_000


def build_sentencepiece_like() -> Any:
    """Returns a tokenizer like Llama 2's, which starts every text with a space and merges across words."""
    backend = Tokenizer(BPE())
    backend.normalizer = normalizers.Sequence([normalizers.Prepend("\u2581"), normalizers.Replace(" ", "\u2581")])
    backend.train_from_iterator([draw_text(random.Random(1), 300)], trainers.BpeTrainer(vocab_size=80))
    return PreTrainedTokenizerFast(tokenizer_object=backend)


@pytest.mark.parametrize("is_byte_level", [True, False])
def test_a_long_text_is_encoded_in_pieces_with_the_same_tokens(
    tokenizer: Any, is_byte_level: bool, work: Work, monkeypatch: pytest.MonkeyPatch
) -> None:
    used = tokenizer if is_byte_level else build_sentencepiece_like()
    rng = random.Random(0)
    row = [Segment(draw_text(rng, 2000), has_loss) for has_loss in (False, True, False, True)]
    whole: Any = Encoder(used).encode([row])[0]
    work.text_lengths.clear()
    monkeypatch.setattr(encoder, "PIECE_CHARS", 2048)
    pieces: Any = Encoder(used).encode([row])[0]
    assert max(work.text_lengths) < 3 * 2048
    assert pieces.input_ids.tolist() == used.encode("".join(part.text for part in row), add_special_tokens=False)
    assert pieces.loss_mask.tolist() == whole.loss_mask.tolist()


def nest(depth: int) -> Any:
    return [nest(depth - 1)] if depth else "a"


@pytest.mark.parametrize(
    ("build", "limit", "problem"),
    [
        (lambda count: chat(*["yes"] * count), 10_000, "has 10,001 messages, more than 10,000"),
        (lambda count: {"text": "yes", **dict.fromkeys(map(str, range(count - 1)))}, 100_000, "has 100,001 columns"),
        (lambda count: {"text": "yes", "extra": nest(count - 1)}, 100, "by more than 100 levels"),
    ],
)
def test_a_row_is_used_up_to_each_limit(tokenizer: Any, build: Any, limit: int, problem: str) -> None:
    columns = tokenize(rows_of(tokenizer, truncation="keep_end"), build(limit), build(limit + 1))
    assert columns["reason"] == ["", "malformed"]
    assert problem in columns["problem"][1]


def test_keep_end_skips_a_long_chat_without_a_trained_turn(tokenizer: Any) -> None:
    row = {"messages": [user("hello " * 600), bot("yes", train=False)]}
    assert tokenize(rows_of(tokenizer, truncation="keep_end"), row)["reason"] == ["too_long"]
