"""References that are free text, and the standard metrics for their overlap with an answer."""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from types import SimpleNamespace
from typing import Literal

from raylm.evaluation.kinds.answers import add_spaces, identify_value, normalize_answer, split_words
from raylm.evaluation.kinds.base import Kind, has_no_match
from raylm.evaluation.results import RowResult

TextMetric = Literal["chrf", "bleu", "rouge_l"]
_USUAL_SHARE = 0.25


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
    def may_be_guessing(cls, lines: Sequence[RowResult]) -> bool:
        """Good text may share little with its reference, so this only suspects a model that often gives one answer."""
        counts = Counter(identify_value(normalize_answer(str(line["answer"] or ""))) for line in lines)
        has_usual_answer = max(counts.values()) > _USUAL_SHARE * len(lines)
        return has_usual_answer and cls.find_most_common(lines) is not None and has_no_match(lines, split_words)


def compute_chrf(answer: str, references: Sequence[str]) -> float:
    """Returns sacrebleu's sentence-level chrF with the closest reference, from 0 to 100."""
    from sacrebleu import sentence_chrf

    return float(sentence_chrf(answer, list(references)).score)


def compute_bleu(answer: str, references: Sequence[str]) -> float:
    """Returns sacrebleu's sentence-level BLEU with all references, from 0 to 100."""
    from sacrebleu import sentence_bleu

    score = sentence_bleu(add_spaces(answer), [add_spaces(reference) for reference in references]).score
    return round(float(score), 10)  # identical texts would get a little over 100


def compute_rouge_l(answer: str, references: Sequence[str]) -> float:
    """Returns rouge_score's ROUGE-L F-measure with the closest reference, from 0 to 100."""
    from rouge_score.rouge_scorer import RougeScorer

    scorer = RougeScorer(["rougeL"], tokenizer=SimpleNamespace(tokenize=split_words))
    return 100 * float(scorer.score_multi(list(references), answer)["rougeL"].fmeasure)


TEXT_METRICS: dict[TextMetric, Callable[[str, Sequence[str]], float]] = {
    "chrf": compute_chrf,
    "bleu": compute_bleu,
    "rouge_l": compute_rouge_l,
}
