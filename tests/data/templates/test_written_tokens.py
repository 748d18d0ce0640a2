import json
from typing import Any

import pytest

from tests.data.support import chat, rows_of, table_of

PROMPT = "<|im_start|>user\nwho<|im_end|>\n<|im_start|>assistant\n"


def tokenize(tokenizer: Any, *rows: Any, **options: Any) -> list[tuple[Any, ...]]:
    table = rows_of(tokenizer, **options).tokenize(table_of([json.dumps(row) for row in rows]))
    return [(row["input_ids"], row["loss_mask"], row["omitted"], row["problem"]) for row in table.to_pylist()]


@pytest.mark.parametrize("end", ["<|im_end|><|im_end|>", "<|endoftext|>", "<|im_end|>\n<|endoftext|>\n"])
def test_all_end_tokens_at_the_end_become_one(tokenizer: Any, end: str) -> None:
    def rows(completion: str) -> list[Any]:
        pair = {"prompt": "who", "chosen": completion, "rejected": "no"}
        return [
            {"text": completion},
            {"input": "who", "output": completion},
            chat("who", completion, "who", completion),
            pair,
        ]

    assert tokenize(tokenizer, *rows(f"yes{end}")) == tokenize(tokenizer, *rows("yes"))


@pytest.mark.parametrize("end", ["<|im_end|>", "<|endoftext|>"])
def test_an_end_token_separates_documents(tokenizer: Any, end: str) -> None:
    ((ids, _, omitted, _),) = tokenize(tokenizer, {"text": f"hello{end}world"})
    assert ids == tokenizer(f"hello{end}world<|im_end|>")["input_ids"]
    assert omitted is None


@pytest.mark.parametrize("end", ["", "<|im_end|>\n"])
def test_a_rendered_prompt_does_not_get_the_template_again(tokenizer: Any, end: str) -> None:
    rendered = [
        {"prompt": PROMPT, "chosen": f"yes{end}", "rejected": f"no{end}"},
        {"prompt": PROMPT, "completion": f"yes{end}", "label": True},
        {"prompt": PROMPT, "completion": f"yes{end}"},
        {"question": PROMPT, "answer": f"yes{end}"},
    ]
    side = f"{PROMPT}yes<|im_end|>"
    rows = tokenize(tokenizer, *rendered, system="Be brief.")
    assert [ids for ids, *_ in rows] == tokenizer([f"{side}{PROMPT}no<|im_end|>", side * 2, side, side])["input_ids"]
    ids, mask, omitted, _ = rows[-1]
    assert tokenizer.decode([token for token, loss in zip(ids, mask, strict=True) if loss]) == "yes<|im_end|>"
    assert omitted is None


def test_a_message_is_never_a_rendered_prompt(tokenizer: Any) -> None:
    ((ids, *_),) = tokenize(tokenizer, chat(PROMPT, "yes"))
    assert tokenizer.decode(ids).startswith(f"<|im_start|>user\n{PROMPT}")


def test_control_tokens_of_another_model_are_counted(tokenizer: Any) -> None:
    rows = [
        {"text": "<s>[INST] who [/INST] yes</s>"},
        {"prompt": "<start_of_turn>user\nwho", "chosen": "yes", "rejected": "no"},
        {"text": "an <s>old</s> price [1]"},
    ]
    assert ["Another model" in str(omitted) for _, _, omitted, _ in tokenize(tokenizer, *rows)] == [True, True, False]
