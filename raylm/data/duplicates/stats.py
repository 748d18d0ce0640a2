"""The near duplicates in `raylm data stats`: within data.train, and between its rows and those of evaluations."""

from collections.abc import Mapping, Sequence

import numpy as np

from raylm.config.data import DataConfig
from raylm.data.batching.split import select_held_out
from raylm.data.duplicates.datasets import make_row_keys, open_texts
from raylm.data.duplicates.search import DuplicateSearch, NearDuplicates
from raylm.data.duplicates.texts import ComparedRow
from raylm.data.sources.resolve import SourceFile, list_files
from raylm.data.sources.windows import assign_windows
from raylm.data.tokenization.table import TokenTable

TRAIN = "data.train"
"""Name of the near duplicates within the training data."""


def count_near_duplicates(
    files: Sequence[SourceFile],
    config: DataConfig,
    table: TokenTable | None,
    tasks: Mapping[str, Sequence[ComparedRow]],
    *,
    seed: int,
    address: str | None,
) -> dict[str, NearDuplicates]:
    """Returns the near duplicates of TRAIN, of the evaluation rows and of each task. Raises DataError and ClusterError.

    files: those of data.train.
    table: their usable rows. None for the prompts of online training: all are compared, and none is held out.
    tasks: name -> questions.
    seed, address: `data.split_seed` and `cluster.address`.
    """
    others: dict[str, Sequence[ComparedRow]] = {}
    with open_texts(files, config, seed=seed, address=address) as texts:
        if config.eval:
            others |= _read_evaluation_rows(config, seed, address)
        others |= {f"task {name}": questions for name, questions in tasks.items()}
        search = DuplicateSearch(texts, others.values())
        keys = None if table is None else make_row_keys(table.stored["file"], table.stored["index"])
        results = {TRAIN: search.find_within(keys)}
        if table is not None and keys is not None and config.eval_ratio:
            windows = assign_windows(
                texts.pieces, files, window_bytes=config.window_bytes, shuffle=config.shuffle, seed=seed
            )
            is_in_first = np.isin(keys, texts.list_keys(windows[0]))
            held_out = select_held_out(table.take(is_in_first), config.eval_ratio, seed=seed, num_windows=len(windows))
            is_held_out = held_out.find(table)
            others = {"data.eval_ratio": texts.read_rows(keys[is_held_out & is_in_first]), **others}
            keys = keys[~is_held_out]
        return results | {name: search.find(rows, keys) for name, rows in others.items()}


def _read_evaluation_rows(config: DataConfig, seed: int, address: str | None) -> dict[str, list[ComparedRow]]:
    """Returns the rows of each dataset of data.eval."""
    names = [f"data.eval {name}" for name in config.eval_names] or ["data.eval"]
    datasets: dict[str, list[ComparedRow]] = {name: [] for name in names}
    with open_texts(list_files(config.eval, "data.eval"), config, seed=seed, address=address) as texts:
        for row in texts.read_rows():
            datasets[names[texts.get_file(row.id).source]].append(row)
    return datasets
