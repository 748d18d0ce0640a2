"""Counts near duplicates for `raylm data stats`, within data.train and against evaluation data."""

from collections.abc import Mapping, Sequence

from raylm.config.data import DataConfig
from raylm.data.batching.split import select_held_out
from raylm.data.duplicates.datasets import open_texts
from raylm.data.duplicates.search import DuplicateSearch, NearDuplicates
from raylm.data.duplicates.texts import ComparedRow
from raylm.data.sources.raw_tables import make_row_keys
from raylm.data.sources.resolve import SourceFile, list_files
from raylm.data.tokenization.table import TokenTable
from raylm.errors import ClusterError, RaylmError

TRAIN = "data.train"
"""The result key for near duplicates within the training data."""


def count_near_duplicates(
    files: Sequence[SourceFile],
    config: DataConfig,
    table: TokenTable | None,
    tasks: Mapping[str, Sequence[ComparedRow] | RaylmError],
    *,
    address: str | None,
) -> dict[str, NearDuplicates]:
    """Returns the near duplicates of TRAIN, of the evaluation rows and of each task.

    Rows that cannot be read, and a cluster that cannot be reached, give a result with a `problem`.

    Args:
        files: The data.train files.
        table: Their usable rows. None for the prompts of online training: all are compared, and none is held out.
        tasks: Name -> questions, or the error of reading them.
        address: `cluster.address`.

    Raises:
        DataError: data.train can't be read.
    """
    others = {f"task {name}": questions for name, questions in tasks.items()}
    try:
        with open_texts(files, config, address=address) as texts:
            search = DuplicateSearch(texts, [rows for rows in tasks.values() if not isinstance(rows, RaylmError)])
            keys = None if table is None else make_row_keys(table.stored["file"], table.stored["index"])
            results = {TRAIN: search.find_within(keys)}
            if config.eval:
                others = {**_read_evaluation_rows(config, address), **others}
            elif table is not None and keys is not None and config.eval_ratio:
                is_held_out = select_held_out(table, config.eval_ratio)[0].find(table)
                others = {"data.eval_ratio": texts.read_rows(keys[is_held_out]), **others}
                keys = keys[~is_held_out]
            for name, rows in others.items():
                if isinstance(rows, RaylmError):
                    results[name] = NearDuplicates.from_error(rows)
                else:
                    results[name] = search.find(rows, keys)
            return results
    except ClusterError as error:
        return {TRAIN: NearDuplicates.from_error(error)}


def _read_evaluation_rows(config: DataConfig, address: str | None) -> Mapping[str, Sequence[ComparedRow] | RaylmError]:
    """Returns the rows of each dataset of data.eval, or the error of reading them."""
    names = [f"data.eval {name}" for name in config.eval_names] or ["data.eval"]
    datasets: dict[str, list[ComparedRow]] = {name: [] for name in names}
    try:
        with open_texts(list_files(config.eval, "data.eval"), config, address=address) as texts:
            for row in texts.read_rows():
                datasets[names[texts.get_file(row.id).source]].append(row)
    except RaylmError as error:
        return {"data.eval": error}
    return datasets
