"""Groups the rows of a loss that aren't independent: a prompt's completions, a conversation's turns, a file's blocks.

These are the groups that the validation split keeps together (data/batching/split.py). Like the split, this divides one
that has over a tenth of the rows, which would otherwise drown out all the others.
"""

from collections import Counter
from collections.abc import Mapping

from raylm.data.formats.hashes import SplitHashes
from raylm.evaluation.results import RowResult

_DOMINANT_SHARE = 0.1
_MAX_REFERENCES = 50
"""In a small test set, one prompt's references can exceed that share. More than this make it a fixed instruction."""


def group_rows(hashes: Mapping[int, SplitHashes]) -> dict[int, RowResult]:
    """Returns each row's `group` and `is_divided`, by its id."""
    counts = Counter(prefix for each in hashes.values() for prefix in set(each.prefixes))
    limit = _DOMINANT_SHARE * len(hashes)
    prompt_limit = min(max(limit, _MAX_REFERENCES), len(hashes) / 2)
    groups = {}
    for row, (prompt, prefixes, _) in hashes.items():
        fitting = (prefix for prefix in prefixes if counts[prefix] <= (prompt_limit if prefix == prompt else limit))
        group = next(fitting, prefixes[-1])
        groups[row] = RowResult(group=f"{group:x}")
        if counts[group] < counts[prefixes[0]]:
            groups[row]["is_divided"] = True
    return groups
