"""References that are free text, and the standard metrics for their overlap with an answer."""

from collections.abc import Callable, Iterable, Sequence
from typing import Literal

import regex

from raylm.evaluation.kinds.answers import identify_value, normalize_answer
from raylm.evaluation.kinds.base import Kind, has_usual_answer
from raylm.evaluation.kinds.guessing import Items
from raylm.evaluation.results import RowResult

TextMetric = Literal["chrf", "bleu", "rouge_l"]
_UNSPACED = regex.compile(r"(?=[\p{Han}\p{Hiragana}\p{Katakana}\p{Thai}\p{Lao}\p{Khmer}\p{Myanmar}\p{Tibetan}])\X")
"""A character of a script that has no spaces between its words."""
_WORD = regex.compile(r"[\p{L}\p{M}\p{N}]+")


class Text(Kind):
    """Text can be right in many wordings, so by default it only gets a loss and samples."""

    name = "text"
    default_metrics = ("exact_match", "chrf")

    def __init__(self, references: Iterable[str]) -> None:
        self._references = {identify_value(normalize_answer(reference)) for reference in references}

    def recognizes(self, answer: str) -> bool:
        """Returns whether an answer is one of the references."""
        return identify_value(normalize_answer(answer)) in self._references

    @classmethod
    def list_items(cls, text: str) -> list[str]:
        """See `Kind.list_items`."""
        return _Words().tokenize(text)

    @classmethod
    def _can_expect_matches(cls, lines: Sequence[RowResult], references: Sequence[Items]) -> bool:
        """Canned replies may be interchangeable, so this only suspects a model that mostly gives a single one."""
        return has_usual_answer(lines) and cls.find_most_common(lines) is not None


def compute_chrf(answer: str, references: Sequence[str]) -> float:
    """Returns sacrebleu's sentence-level chrF with the closest reference, from 0 to 100."""
    from sacrebleu import sentence_chrf

    return float(sentence_chrf(answer, list(references)).score)


def compute_bleu(answer: str, references: Sequence[str]) -> float:
    """Returns sacrebleu's sentence-level BLEU with all references, from 0 to 100."""
    from sacrebleu import sentence_bleu

    score = sentence_bleu(_add_spaces(answer), [_add_spaces(reference) for reference in references]).score
    return round(float(score), 10)  # identical texts would get a little over 100


def compute_rouge_l(answer: str, references: Sequence[str]) -> float:
    """Returns rouge_score's ROUGE-L F-measure with the closest reference, from 0 to 100."""
    from rouge_score.rouge_scorer import RougeScorer

    scorer = RougeScorer(["rougeL"], tokenizer=_Words())
    return 100 * float(scorer.score_multi(list(references), answer)["rougeL"].fmeasure)


TEXT_METRICS: dict[TextMetric, Callable[[str, Sequence[str]], float]] = {
    "chrf": compute_chrf,
    "bleu": compute_bleu,
    "rouge_l": compute_rouge_l,
}


class _Words:
    """Splits ASCII text as rouge_score does, but keeps the other scripts, which it would drop."""

    def tokenize(self, text: str) -> list[str]:
        words: list[str] = _WORD.findall(_add_spaces(text.lower()))
        return words or list("".join(text.split()))


def _add_spaces(text: str) -> str:
    return str(_UNSPACED.sub(r" \g<0> ", text))
