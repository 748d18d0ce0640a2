"""Two models are compared only on the same rows, and per token only on the same tokens."""

import json
import shutil
from pathlib import Path
from typing import Any

import pytest

import raylm
from raylm.data.templates.resolve import load_chat_template
from raylm.errors import DataError
from raylm.models.tokenizer import load_tokenizer
from tests.data.support import bot, chat, user, write_rows
from tests.evaluation.support import CHATS, write_run
from tests.support.tiny_model import CHATML

pytestmark = pytest.mark.integration

LAST_THINKING = CHATML.replace(
    "{{ message['content'] }}",
    "{% if loop.last and message.reasoning_content %}<think>{{ message.reasoning_content }}</think>{% endif %}"
    "{{ message['content'] }}",
)


@pytest.fixture
def other(tiny_model_dir: Path, tmp_path: Path) -> Path:
    return shutil.copytree(tiny_model_dir, tmp_path / "other")


def swap_tokens(model: Path) -> int:
    """Swaps the ids of `z` and `q`, which changes no token count. Returns one of them."""
    tokenizer = json.loads((model / "tokenizer.json").read_text())
    vocabulary = tokenizer["model"]["vocab"]
    vocabulary |= {"z": vocabulary["q"], "q": vocabulary["z"]}
    (model / "tokenizer.json").write_text(json.dumps(tokenizer))
    return int(vocabulary["z"])


def evaluate(output: Path, model: Path, rows: list[Any] | None = None, **settings: Any) -> raylm.EvaluationResult:
    output.mkdir(exist_ok=True)
    if rows:
        settings["data"] = write_rows(output / "rows.jsonl", rows)
    return raylm.evaluate({"model": model, "output": output, "sample_completions": 0, **settings})


@pytest.mark.parametrize(("answer", "metric"), [("z", "loss_per_byte"), ("x", "loss")])
def test_equal_token_counts_are_not_enough(
    tiny_model_dir: Path, other: Path, tmp_path: Path, answer: str, metric: str
) -> None:
    swap_tokens(other)
    assert evaluate(tmp_path / "e", tiny_model_dir, [chat("who?", answer)], against=other).results[0].metric == metric


def test_token_ids_must_mean_the_same_to_both_models(tiny_model_dir: Path, other: Path, tmp_path: Path) -> None:
    rows = [{"input_ids": [5, 6, 7]}, {"input_ids": [swap_tokens(other), 6, 7], "labels": [-100, 6, 7]}]
    with pytest.raises(DataError, match="line 2: is pretokenized"):
        evaluate(tmp_path / "e", tiny_model_dir, rows, against=other)
    assert not (tmp_path / "e/.cache").exists()
    assert evaluate(tmp_path / "e", tiny_model_dir, rows[:1], against=other).results[0].metric == "loss"
    folders = [evaluate(tmp_path / "apart", model, rows).folders[model.name] for model in (tiny_model_dir, other)]
    with pytest.raises(DataError, match="need the same tokenizer"):
        raylm.compare(*folders)


def test_rows_that_differ_only_at_the_end_are_not_compared(tiny_model_dir: Path, tmp_path: Path) -> None:
    results = [evaluate(tmp_path / answer, tiny_model_dir, [chat(" answer" * 50, answer)]) for answer in "xz"]
    with pytest.raises(DataError, match="has different questions"):
        raylm.compare(*(result.folders["tiny-llama"] for result in results))


def test_held_out_rows_get_the_data_settings_of_their_run(tiny_model_dir: Path, tmp_path: Path) -> None:
    row = chat("who?", "zzzz", "why?", "<|endoftext|>z")
    settings = {"system": "Be brief.", "loss_on": "last_assistant", "allow_special_tokens": True}
    found = evaluate(tmp_path / "a", write_run(tmp_path / "run", tiny_model_dir, [row], **settings)).rows_dataframe
    expected = evaluate(tmp_path / "b", tiny_model_dir, [row], **settings).rows_dataframe
    assert (found["tokens"][0], found["nats"][0]) == (3, expected["nats"][0])


@pytest.mark.parametrize(
    ("has_template", "settings", "is_shared"),
    [(True, {}, False), (False, {}, True), (True, {"template": "Q: {input_text} A:"}, True)],
)
def test_the_other_model_keeps_its_own_chat_template(
    tiny_model_dir: Path, other: Path, tmp_path: Path, has_template: bool, settings: dict[str, str], is_shared: bool
) -> None:
    if not has_template:
        (other / "chat_template.jinja").unlink()
    run = write_run(tmp_path / "run", tiny_model_dir, CHATS[:1], template="Q: {input_text} A:")
    old, new = evaluate(tmp_path / "e", run, against=other, **settings).rows_dataframe["nats"]
    assert (old == new) == is_shared


def test_a_base_without_a_template_is_scored_on_the_trained_text(other: Path, tmp_path: Path) -> None:
    (other / "chat_template.jinja").unlink()
    run = write_run(tmp_path / "run", other, CHATS[:1])
    template = load_chat_template("auto", load_tokenizer(str(other)), "base")
    (run / "export/chat_template.jinja").write_text(template.to_jinja())
    old, new = evaluate(tmp_path / "e", run, against=other).rows_dataframe["nats"]
    assert old == new


def test_a_loss_with_thinking_is_not_compared_with_one_without(
    tiny_model_dir: Path, other: Path, tmp_path: Path
) -> None:
    (other / "chat_template.jinja").write_text(CHATML.replace("['content']", "['content'].split('</think>')[-1]"))
    rows = [chat("who?", "<think>hello world</think>z")] * 10
    check = evaluate(tmp_path / "a", tiny_model_dir, rows, against=other).check
    assert str(check).startswith("cannot tell: rows: only one model's chat template keeps the thinking")
    assert evaluate(tmp_path / "b", tiny_model_dir, CHATS, against=other).check.outcome == "passes"


def test_a_row_is_too_long_even_if_its_first_turn_fits(other: Path, tmp_path: Path) -> None:
    """The template rewrites earlier turns, so each turn is scored separately."""
    (other / "chat_template.jinja").write_text(LAST_THINKING)
    answer = bot("z", reasoning_content="hello")
    rows = [{"messages": [user("who?"), answer, user("z" * length), answer]} for length in (1, 300)]
    (unused,) = evaluate(tmp_path / "e", other, rows).unused["rows"]["other"]
    assert (unused.kind, unused.ids) == ("too_long", [1])


@pytest.mark.parametrize(("turns", "outcome"), [(("why?", "x"), "cannot tell"), ((), "passes")])
def test_losses_on_different_turns_get_no_verdict(
    tiny_model_dir: Path, tmp_path: Path, turns: Any, outcome: str
) -> None:
    rows = [chat(f"who is {number}?", "z", *turns) for number in range(10)]
    results = [evaluate(tmp_path / on, tiny_model_dir, rows, loss_on=on) for on in ("assistant", "last_assistant")]
    assert raylm.compare(*(result.folders["tiny-llama"] for result in results)).check.outcome == outcome


@pytest.mark.parametrize(("row", "has_problem"), [(CHATS[0], True), ({"text": "hello z"}, False)])
def test_losses_on_different_templates_get_no_verdict(
    tiny_model_dir: Path, other: Path, tmp_path: Path, row: Any, has_problem: bool
) -> None:
    swap_tokens(other)
    (other / "chat_template.jinja").write_text("<|im_start|>system\nBe nice.<|im_end|>\n" + CHATML)
    (result,) = evaluate(tmp_path / "e", tiny_model_dir, [row], against=other, loss_on="all").results
    assert ("loss_on=assistant" in result.problem) == has_problem


def test_long_text_is_compared_only_if_it_is_split_alike(tiny_model_dir: Path, other: Path, tmp_path: Path) -> None:
    config = json.loads((other / "config.json").read_text())
    (other / "config.json").write_text(json.dumps(config | {"max_position_embeddings": 32}))
    run = write_run(tmp_path / "run", other, [{"text": "z" * length} for length in (10, 100)])
    assert evaluate(tmp_path / "a", run).results[0].rows == 2
    comparison = evaluate(tmp_path / "b", run, against=tiny_model_dir)
    assert (comparison.results[0].rows, comparison.unused["held-out"]["run"][0].ids) == (1, [1])
    assert evaluate(tmp_path / "c", run, against=tiny_model_dir, max_seq_len=32).results[0].rows == 2
