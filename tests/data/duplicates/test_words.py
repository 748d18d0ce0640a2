"""Which words are compared: shared instructions, fixed prompts, short rows, and scripts without spaces."""

import pytest

from raylm.data.duplicates.texts import RowText
from raylm.data.duplicates.words import find_shared_text, remove_shared_start
from tests.data.duplicates.support import Writer, match

CHINESE = "我上周在你们网站订购了一台咖啡机，到现在还没有收到，请帮我查一下订单的物流状态好吗？"


@pytest.mark.parametrize(
    ("first", "second", "is_duplicate"),
    [
        ("Who are you?", "who are  you", True),
        ("Hi", "hi!", True),
        ("Hi", "Hello", False),
        ("What is the capital of France?", "What is the capital of Spain?", False),
        ("What is 17 + 25?", "What is 17 - 25?", False),
        ("👍", "👎", False),
        ("dog bites man", "man bites dog", False),
        ("broken \ud83d text", "broken text", True),
        (CHINESE, CHINESE.replace("咖啡机", "洗衣机"), True),
        (CHINESE, "我想取消昨天的订单，因为我在别的商店找到了更便宜的咖啡机，请尽快退款。", False),
    ],
    ids=ascii,
)
def test_pairs(first: str, second: str, is_duplicate: bool) -> None:
    assert match([first, second]) == ({1: 0} if is_duplicate else {})


@pytest.mark.parametrize(("num_instructions", "input_words"), [(1, 1), (1, 12), (4, 12)])
def test_a_long_shared_instruction_is_not_compared(num_instructions: int, input_words: int) -> None:
    writer = Writer()
    instructions = [writer.write(100) for _ in range(num_instructions)]
    inputs = [f"{writer.write(input_words - 1)} n{number}" for number in range(60)]
    rows = [f"{instructions[number % num_instructions]} {text} Be brief." for number, text in enumerate(inputs)]
    assert match([*rows, rows[7]]) == {60: 7}
    shared = find_shared_text([[RowText(row) for row in rows]])
    assert inputs[7].split()[-1] in remove_shared_start(RowText(rows[7]), shared)[:70]


def test_a_frequent_ticket_with_other_numbers_is_not_an_instruction() -> None:
    writer = Writer()
    ticket = f"{writer.write(15)} NUMBER {writer.write(15)}"
    rows = [ticket.replace("NUMBER", str(number)) for number in range(50)] + [writer.write() for _ in range(50)]
    assert list(match(rows)) == list(range(1, 50))


def test_rows_of_one_template_need_the_same_prompt_or_the_same_completion() -> None:
    rows = [
        RowText(
            f"hotel[{hotel}], district[old town by the harbor], breakfast[served until noon], stars[{stars}]",
            f"The {hotel} is a {stars}-star hotel by the old town's harbor, and serves breakfast until noon.",
        )
        for hotel in ("Gull", "Anchor", "Lantern")
        for stars in range(1, 6)
    ]
    rows += [RowText(Writer(seed).write()) for seed in range(5)]
    assert match(rows) == {}
    prompt, completion = rows[13].prompt, rows[13].completion
    assert match([*rows, RowText(prompt.upper(), "Other words.")]) == {20: 13}
    assert match([*rows, RowText(f"{prompt} Thanks!", completion)]) == {20: 13}
    assert list(match([*rows, RowText(f"{prompt} Thanks!")])) == [20]


def test_completions_are_compared_only_after_a_fixed_prompt() -> None:
    writer = Writer()
    canned = writer.write(100)
    poems = [RowText("Write a poem.", writer.write()) for _ in range(10)]
    tickets = [RowText(writer.write(), canned) for _ in range(10)]
    copies = [RowText("Write a poem.", writer.change(poems[3].completion)), RowText(tickets[4].prompt, "Other words.")]
    assert match([*poems, *tickets, *copies]) == {20: 3, 21: 14}


def test_after_a_fixed_prompt_system_prompts_are_compared_if_each_row_has_its_own() -> None:
    writer = Writer()
    mails = [RowText("Is this spam?", "yes", system=writer.write()) for _ in range(10)]
    poems = [RowText("Write a poem.", writer.write(), system="You are a poet.") for _ in range(10)]
    assert match([*mails, *poems, RowText("Is this spam?", "no", system=writer.change(mails[3].system))]) == {20: 3}


def test_the_same_question_about_another_image_is_another_row() -> None:
    assert match([RowText("What is this?", "A cat.", image) for image in ("a.png", "b.png", "a.png")]) == {2: 0}
