"""The questions of the quickstart, and its table of answers.

`python examples/examples_support.py` draws docs/images/quickstart.svg, the picture in docs/README.md, from the
answers of the last quickstart.
"""

import io
import json
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from textwrap import shorten

from rich.box import HORIZONTALS
from rich.console import Console
from rich.table import Table
from rich.text import Text

ROOT = Path(__file__).parent.parent
IDENTITY = ROOT / "examples/data/identity_heldout.json"
"""Questions about the name and the maker of the model. None of them is in the training data."""
GENERAL = ROOT / "examples/data/general.json"
"""General questions, which the model should still answer after the training, with words of correct answers."""
NAMES = "Rayla", "Raylm"
"""The new name of the model and its maker."""
RULE = "An answer is right if it has the expected words, such as the new name and its maker."


def print_answers(answers: Mapping[str, Sequence[Mapping[str, str]]], console: Console | None = None) -> None:
    """Prints some answers before and after the training, each marked as right or wrong, and counts the right ones.

    answers: those of `raylm.evaluate`.
    """
    console = console or Console(highlight=False)
    identity = answers[IDENTITY.stem]
    general = answers[GENERAL.stem]
    models = list(identity[0])[2:4]  # the original and the tuned model
    table = Table("question", "before", "after", box=HORIZONTALS, show_lines=True, caption=RULE)
    for row in [*identity[:4], *general[-2:]]:
        table.add_row(row["question"], *(_mark_answer(row["question"], row[model]) for model in models))
    console.print(table)
    for title, rows in (("Answers with the new name and maker", identity), ("Right general answers", general)):
        before, after = (sum(is_right(row["question"], row[model]) for row in rows) for model in models)
        console.print(f"{title}: {before} of {len(rows)} before, {after} after.")


def is_right(question: str, answer: str) -> bool:
    """Returns whether an answer has an expected word of a general question, or else the new name and the maker."""
    words = {row["question"]: row["words"] for row in json.loads(GENERAL.read_text())}
    if question in words:
        return any(_has_word(answer, word) for word in words[question])
    return all(_has_word(answer, name) for name in NAMES)


def _has_word(text: str, word: str) -> bool:
    return re.search(rf"\b{re.escape(word)}\b", text, re.IGNORECASE) is not None


def _mark_answer(question: str, answer: str) -> Text:
    mark = ("✓ right", "green") if is_right(question, answer) else ("✗ wrong", "red")
    return Text.assemble(mark, "\n", shorten(answer, 90, placeholder=" …"))


def draw_results() -> None:
    """Draws the results of the last quickstart as they look in a terminal."""
    import raylm

    console = Console(highlight=False, record=True, width=110, file=io.StringIO())
    console.print("$ make quickstart\n…")
    folder = ROOT / "runs/evals"
    print_answers(raylm.compare(folder / "SmolLM2-135M-Instruct", folder / "quickstart").completions, console)
    svg = console.export_svg(title="raylm")
    svg = re.sub(r"@font-face \{.*?\}", "", svg, flags=re.DOTALL)  # the fonts would be loaded from the internet
    (ROOT / "docs/images/quickstart.svg").write_text(svg)


if __name__ == "__main__":
    draw_results()
