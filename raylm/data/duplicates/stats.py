"""The near duplicates in `raylm data stats`: within data.train, and between its rows and those of evaluations."""

from collections.abc import Mapping, Sequence

import numpy as np

from raylm.config.data import DataConfig
from raylm.data.batching.split import select_held_out
from raylm.data.duplicates.datasets import DatasetTexts, make_row_keys, open_texts
from raylm.data.duplicates.search import DuplicateSearch, NearDuplicates
from raylm.data.duplicates.texts import ComparedRow
from raylm.data.sources.resolve import SourceFile, list_files
from raylm.data.sources.windows import assign_windows
from raylm.data.tokenization.table import TokenTable
from raylm.errors import ClusterError, RaylmError

TRAIN = "data.train"
"""Name of the near duplicates within the training data."""


def count_near_duplicates(
    files: Sequence[SourceFile],
    config: DataConfig,
    table: TokenTable | None,
    tasks: Mapping[str, Sequence[ComparedRow] | RaylmError],
    *,
    seed: int,
    address: str | None,
) -> dict[str, NearDuplicates]:
    """Returns the near duplicates of TRAIN, of the evaluation rows and of each task. Raises DataError for data.train.

    Rows that cannot be read, and a cluster that cannot be reached, give a result with a `problem`.

    files: those of data.train.
    table: their usable rows. None for the prompts of online training: all are compared, and none is held out.
    tasks: name -> questions, or the error of reading them.
    seed, address: `data.split_seed` and `cluster.address`.
    """
    others = {f"task {name}": questions for name, questions in tasks.items()}
    try:
        with open_texts(files, config, seed=seed, address=address) as texts:
            search = DuplicateSearch(texts, [rows for rows in tasks.values() if not isinstance(rows, RaylmError)])
            keys = None if table is None else make_row_keys(table.stored["file"], table.stored["index"])
            results = {TRAIN: search.find_within(keys)}
            if config.eval:
                others = {**_read_evaluation_rows(config, seed, address), **others}
            elif table is not None and keys is not None and config.eval_ratio:
                held_out_rows, keys = _split_rows(texts, config, table, seed)
                others = {"data.eval_ratio": held_out_rows, **others}
            for name, rows in others.items():
                if isinstance(rows, RaylmError):
                    results[name] = NearDuplicates.from_error(rows)
                else:
                    results[name] = search.find(rows, keys)
            return results
    except ClusterError as error:
        return {TRAIN: NearDuplicates.from_error(error)}


def _split_rows(
    texts: DatasetTexts, config: DataConfig, table: TokenTable, seed: int
) -> tuple[list[ComparedRow], np.ndarray]:
    """Returns the rows that `data.eval_ratio` holds out, and the keys of the rows that remain for training."""
    assert config.eval_ratio
    keys = make_row_keys(table.stored["file"], table.stored["index"])
    windows = assign_windows(
        texts.pieces, texts.files, window_bytes=config.window_bytes, shuffle=config.shuffle, seed=seed
    )
    is_in_first = np.isin(keys, texts.list_keys(windows[0]))
    held_out = select_held_out(table.take(is_in_first), config.eval_ratio, seed=seed, num_windows=len(windows))
    is_held_out = held_out.find(table)
    return texts.read_rows(keys[is_held_out & is_in_first]), keys[~is_held_out]


def _read_evaluation_rows(
    config: DataConfig, seed: int, address: str | None
) -> Mapping[str, Sequence[ComparedRow] | RaylmError]:
    """Returns the rows of each dataset of data.eval, or the error of reading them."""
    names = [f"data.eval {name}" for name in config.eval_names] or ["data.eval"]
    datasets: dict[str, list[ComparedRow]] = {name: [] for name in names}
    try:
        with open_texts(list_files(config.eval, "data.eval"), config, seed=seed, address=address) as texts:
            for row in texts.read_rows():
                datasets[names[texts.get_file(row.id).source]].append(row)
    except RaylmError as error:
        return {"data.eval": error}
    return datasets
