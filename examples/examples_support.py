"""The questions of the quickstart, and its table of answers.

`python examples/examples_support.py` draws docs/images/quickstart.svg, the picture in README.md, from the answers of
the last quickstart.
"""

import io
import json
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from textwrap import shorten

from rich.box import HORIZONTALS
from rich.console import Console
from rich.table import Column, Table

ROOT = Path(__file__).parent.parent
IDENTITY = ROOT / "examples/data/identity_heldout.json"
"""Questions about the name and the maker of the model. None of them is in the training data."""
GENERAL = ROOT / "examples/data/general.json"
"""General questions, which the model should still answer after the training, with words of correct answers."""
NAMES = "Rayla", "Raylm"
"""The new name of the model and its maker."""


def print_answers(answers: Mapping[str, Sequence[Mapping[str, str]]], console: Console | None = None) -> None:
    """Prints some answers before and after the training, and the number of correct ones.

    answers: those of `raylm.evaluate`.
    """
    console = console or Console(highlight=False)
    identity = answers[IDENTITY.stem]
    general = answers[GENERAL.stem]
    before, after = list(identity[0])[2:4]  # the names of the models
    table = Table("question", "before", Column("after", style="green"), box=HORIZONTALS, show_lines=True)
    for row in [*identity[:4], *general[-2:]]:
        table.add_row(row["question"], *(shorten(row[model], 90, placeholder=" …") for model in (before, after)))
    console.print(table)
    known = [sum(all(name in row[model] for name in NAMES) for row in identity) for model in (before, after)]
    words = {row["question"]: row["words"] for row in json.loads(GENERAL.read_text())}
    kept = sum(_has_any_word(row[after], words[row["question"]]) for row in general)
    console.print(f"Answers with the new name and maker: {known[0]} of {len(identity)} before, {known[1]} after.")
    console.print(f"General questions still answered correctly: {kept} of {len(general)}.")


def _has_any_word(text: str, words: Sequence[str]) -> bool:
    return any(re.search(rf"(?<!\w){re.escape(word)}(?!\w)", text, re.IGNORECASE) for word in words)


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
