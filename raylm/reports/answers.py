"""An evaluation's answers, as the terminal, the reports and the web UI show them. evaluation/display/ picks them."""

from dataclasses import dataclass, field
from typing import Literal

from raylm.utils.formatting import format_count

Spans = list[tuple[str, bool]]
"""A text in pieces, each with whether it's highlighted as a difference."""

_MAX_LISTED = {"label": 3, "field": 5, "item": 3, "argument": 5}
"""A field can only be wrong in five ways, so they're all listed."""


@dataclass(frozen=True, slots=True)
class ShownText:
    """A reference or a model's answer. `grades` are `right`, `wrong`, `unknown`, or scores such as `chrF 81.8`."""

    heading: str
    spans: Spans
    grades: list[str] = field(default_factory=list)

    @property
    def text(self) -> str:
        """The text without highlights."""
        return "".join(text for text, _ in self.spans)


@dataclass(frozen=True, slots=True)
class ShownAnswers:
    """A question with its reference if it has one, then the new model's answer, then the base model's."""

    question: str
    texts: list[ShownText]


@dataclass(frozen=True, slots=True)
class PartAccuracy:
    """How the models did on the rows whose reference has a certain label, JSON field, list item or argument.

    Attributes:
        accuracy: Model -> the share of these rows that it got right, the new model last.
        mistakes: What the new model did instead -> how often, the most common first.
        precision: For a label that the new model gave, the share of those answers that were right.
    """

    name: str
    num_rows: int
    accuracy: dict[str, float]
    mistakes: dict[str, int]
    precision: float | None = None


@dataclass(frozen=True, slots=True)
class Breakdown:
    """The accuracy for each label, JSON field, list item or tool's argument, worst first.

    Attributes:
        parsed: Model -> the share of its answers that are a JSON object without a code fence. Only for fields.
        invented: The new model's fields or items that no reference has -> how often, the most common first.
        num_reordered: Number of the new model's lists that have the right items in another order.
    """

    kind: Literal["label", "field", "item", "argument"]
    parts: list[PartAccuracy]
    parsed: dict[str, float] = field(default_factory=dict)
    invented: dict[str, int] = field(default_factory=dict)
    num_reordered: int = 0

    @property
    def title(self) -> str:
        """What the table's percentages are."""
        return f"{'recall' if self.kind in ('label', 'item') else 'accuracy'} by {self.kind}, worst first"

    @property
    def table(self) -> list[list[str]]:
        """The cells of a table. The first row has the headings."""
        models = list(self.parts[0].accuracy)
        has_precision = any(part.precision is not None for part in self.parts)
        extra = [f"precision of {models[-1]}"] if has_precision else []
        rows = [[self.kind, "rows", *models, *extra, "most common mistakes"]]
        for part in self.parts:
            shares = [f"{share:.1%}" for share in part.accuracy.values()]
            if has_precision:
                shares.append("" if part.precision is None else f"{part.precision:.1%}")
            mistakes = _format_most_common(part.mistakes, _MAX_LISTED[self.kind])
            rows.append([part.name, f"{part.num_rows:,}", *shares, mistakes])
        return rows

    @property
    def unlisted_mistakes(self) -> list[str]:
        """For each part, the mistakes that `table` has no room for."""
        return [", ".join(_format_counts(part.mistakes)[_MAX_LISTED[self.kind] :]) for part in self.parts]

    @property
    def notes(self) -> list[str]:
        """What the table can't say about JSON answers."""
        shares = ", ".join(f"{model} {share:.1%}" for model, share in self.parsed.items())
        invented = _format_most_common(self.invented, _MAX_LISTED["field"])
        notes = {
            "valid JSON without a code fence": shares,
            f"{self.kind}s that no reference has": invented,
            "wrong only in their order": format_count(self.num_reordered, "answer") if self.num_reordered else "",
        }
        return [f"{subject}: {text}" for subject, text in notes.items() if text]


@dataclass(frozen=True, slots=True)
class TaskAnswers:
    """A task's worst answers. The counts and the breakdown cover all the rows behind its score.

    Attributes:
        num_wrong: Number of the new model's mistakes, which lead `rows`. None if answers only have a score.
        num_unknown: Number of answers that were cut off and could still have gone either way. They come next.
    """

    rows: list[ShownAnswers]
    num_rows: int
    num_wrong: int | None = None
    num_unknown: int = 0
    breakdown: Breakdown | None = None

    @property
    def summary(self) -> str:
        """Such as `21 mistakes in 40 answers`."""
        answers = format_count(self.num_rows, "answer")
        if self.num_wrong is None:
            return answers
        unknown = f" and {self.num_unknown:,} unknown" if self.num_unknown else ""
        return f"{format_count(self.num_wrong, 'mistake')}{unknown} in {answers}"


def _format_counts(counts: dict[str, int]) -> list[str]:
    return [f"{name} ({count:,})" for name, count in counts.items()]


def _format_most_common(counts: dict[str, int], limit: int) -> str:
    texts = _format_counts(counts)
    return ", ".join(texts if len(texts) <= limit else [*texts[:limit], "…"])
