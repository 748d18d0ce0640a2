"""What JSON objects and lists have in common."""

from abc import abstractmethod
from collections import Counter
from collections.abc import Sequence

from raylm.evaluation.kinds.answers import identify_value, normalize_answer, skip_lead_in, split_words
from raylm.evaluation.kinds.base import Kind, count_items, has_no_match
from raylm.evaluation.kinds.guessing import fits_shuffled_references
from raylm.evaluation.results import RowResult


class Structures(Kind):
    """JSON, which may stand in a code fence. Precision, recall and F1 count the items of all rows, with repeats."""

    @staticmethod
    @abstractmethod
    def read_items(text: str) -> Counter[str]:
        """Returns the items of a reference or an answer. Text of another kind has none."""

    def extract(self, answer: str) -> str:
        """See `Kind.extract`. Chat models often announce their JSON."""
        return skip_lead_in(answer)

    def grade(self, reference: str, answer: str) -> RowResult:
        """See `Kind.grade`. If a reference isn't JSON, such as `none`, an answer that equals it counts as parsed."""
        counts = count_items(self.read_items(reference), self.read_items(answer))
        parses = self.recognizes(answer) or self.matches(reference, answer)
        return {"kind": self.name, "parses": parses, "item_counts": {"": counts}}

    @classmethod
    def may_be_guessing(cls, lines: Sequence[RowResult]) -> bool:
        """See `Kind.may_be_guessing`. Values may be free text, so the right words count too."""

        def list_items(text: str) -> list[str]:
            """The whole value is an item, because it's no guess to know the order, or when there's nothing to list."""
            return [*cls.read_items(text), identify_value(["all", normalize_answer(text)])]

        references = [split_words(str(line["expected"])) for line in lines]
        answers = [split_words(str(line["answer"] or "")) for line in lines]
        return has_no_match(lines, list_items) and fits_shuffled_references(references, answers)
