"""Groups the rows of a loss that aren't independent: a prompt's completions, a conversation's turns, a file's blocks.

These are the groups that the validation split keeps together (data/batching/split.py), and like the split, this divides
a dominant one. But a tenth of a small test set is only a few rows, so a group has to be far larger here.
"""

from collections import Counter
from collections.abc import Mapping

from raylm.data.formats.hashes import SplitHashes
from raylm.evaluation.results import RowResult
from raylm.evaluation.statistics import MIN_ROWS


def group_rows(hashes: Mapping[int, SplitHashes]) -> dict[int, RowResult]:
    """Returns each row's `group` and `is_divided`, by its id.

    A group is divided if it has most of the rows. A few files or opening prompts are also divided if there would
    otherwise be too few groups for a verdict, but a few identical whole prompts aren't.
    """
    counts = Counter(prefix for each in hashes.values() for prefix in set(each.prefixes))
    half = len(hashes) / 2
    has_enough = len({each.prefixes[0] for each in hashes.values()}) >= MIN_ROWS
    limit = half if has_enough else len(hashes) / MIN_ROWS
    groups = {}
    for row, (prompt, prefixes, _) in hashes.items():
        fitting = (prefix for prefix in prefixes if counts[prefix] <= (half if prefix == prompt else limit))
        group = next(fitting, prefixes[-1])
        groups[row] = RowResult(group=f"{group:x}")
        if counts[group] < counts[prefixes[0]]:
            groups[row]["is_divided"] = True
    return groups
