"""Reads a small sample of a model's weights to identify it, or to measure their scale.

It uses ranged reads, which the safetensors library can't do in object storage. So a model has the same fingerprint in a
folder and in a bucket, and isn't downloaded for it.
"""

import math
import re
import statistics
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import groupby
from typing import TYPE_CHECKING

from raylm.errors import ModelError
from raylm.models.files.opened import HubFile, ModelFiles, open_model
from raylm.storage.paths import AnyPath
from raylm.storage.safetensors_header import HeaderEntry, parse_header
from raylm.utils.threads import map_in_threads

if TYPE_CHECKING:
    from torch import Tensor


_LAYER_WEIGHT = re.compile(r"\.\d+\..*\.weight$")
_NUM_MEASURED = 32
_BLOCK_BYTES = 2**18
"""Rows that start in the same block take one request, which costs more than the bytes between them."""


@dataclass(frozen=True, slots=True)
class WeightRow:
    """A weight's first row, as stored in a safetensors file."""

    dtype: str
    data: bytes

    def decode(self, max_values: int) -> list[float]:
        """Returns the first values, or none unless they're in bf16, fp16 or fp32."""
        import torch

        dtype = {"BF16": torch.bfloat16, "F16": torch.float16, "F32": torch.float32}.get(self.dtype)
        return torch.frombuffer(bytearray(self.data), dtype=dtype)[:max_values].tolist() if dtype else []


@dataclass(frozen=True, slots=True, eq=False)
class _Range:
    file: AnyPath | HubFile
    entry: HeaderEntry

    @property
    def is_matrix(self) -> bool:
        return len(self.entry.shape) == 2

    @property
    def row_bytes(self) -> int:
        return (self.entry.end - self.entry.start) // math.prod(self.entry.shape[:-1])


def sample_weights(model: ModelFiles) -> dict[str, WeightRow]:
    """Returns the first row of each weight, for one expert per layer. Sharding doesn't change the result."""
    rows = _locate_rows(tuple(model.list_safetensors()), model.version)
    names = {re.sub(r"experts\.\d+", "", name): name for name in sorted(rows)}.values()
    return dict(zip(names, _read_first_rows([rows[name] for name in names]), strict=True))


def measure_weight_rms(model: str, revision: str | None = None) -> float | None:
    """Returns the median root mean square in a sample of the layers' matrices, without downloading them.

    Args:
        model: A folder, a URI or a Hub ID.

    Returns:
        None if they're quantized, or the folder has none.

    Raises:
        ModelError: They can't be reached. A guess would make the default learning rate depend on the network.
    """
    try:
        files = open_model(model, revision)
        rows = _locate_rows(tuple(files.locate_weights()), files.version)
        matrices = [row for name, row in sorted(rows.items()) if _LAYER_WEIGHT.search(name) and row.is_matrix]
        count = min(_NUM_MEASURED, len(matrices))
        chosen = [matrices[index * len(matrices) // count] for index in range(count)]
        sample = _read_first_rows(chosen)
    except FileNotFoundError:  # `raylm plan` needs no weights
        return None
    except ConnectionError as error:
        problem = f"the default learning rate depends on its weights, which can't be read: {str(error).rstrip('.')}."
        raise ModelError(model, problem, "Set learning_rate, or download the model to this machine first.") from None
    decoded = filter(None, (row.decode(len(row.data)) for row in sample))
    scales = [math.hypot(*values) / math.sqrt(len(values)) for values in decoded]
    return statistics.median(scales) if scales else None


def read_matrix_rows(
    model: str, revision: str | None, names: Sequence[str], num_rows: int, indices: Sequence[int]
) -> "Tensor | None":
    """Returns some rows of a matrix, (indices, columns) fp32, without downloading the rest.

    Args:
        model: A folder, a URI or a Hub ID.
        names: The last parts of the matrix's name. The first one that matches a matrix with `num_rows` rows counts.

    Returns:
        None if there's no such matrix, or it's quantized.

    Raises:
        FileNotFoundError: The model has no weights.
        ConnectionError: They can't be reached.
    """
    import torch

    files = open_model(model, revision)
    located = _locate_rows(tuple(files.locate_weights()), files.version)
    matrices = {key: one for key, one in located.items() if one.is_matrix and one.entry.shape[0] == num_rows}
    matrix = next((one for name in names for key, one in matrices.items() if f".{key}".endswith(f".{name}")), None)
    dtypes = {"BF16": torch.bfloat16, "F16": torch.float16, "F32": torch.float32}
    if matrix is None or matrix.entry.dtype not in dtypes:
        return None
    ordered = sorted(set(indices))
    data = bytearray()
    with matrix.file.open("rb") as stream:
        for _, run in groupby(enumerate(ordered), lambda pair: pair[1] - pair[0]):  # adjacent rows take one request
            adjacent = [index for _, index in run]
            stream.seek(matrix.entry.start + adjacent[0] * matrix.row_bytes)
            data += stream.read(len(adjacent) * matrix.row_bytes)
    rows = torch.frombuffer(data, dtype=dtypes[matrix.entry.dtype]).view(len(ordered), -1)
    return rows[[ordered.index(index) for index in indices]].float()


def _read_first_rows(rows: Sequence[_Range]) -> list[WeightRow]:
    blocks = defaultdict(list)
    for row in rows:
        blocks[row.file, row.entry.start // _BLOCK_BYTES].append(row)
    values = {row: value for block in map_in_threads(_read_block, blocks.values()) for row, value in block.items()}
    return [values[row] for row in rows]


def _read_block(rows: Sequence[_Range]) -> dict[_Range, WeightRow]:
    start = min(row.entry.start for row in rows)
    with rows[0].file.open("rb") as stream:
        stream.seek(start)
        data = stream.read(max(row.entry.start + row.row_bytes for row in rows) - start)
    return {row: WeightRow(row.entry.dtype, data[row.entry.start - start :][: row.row_bytes]) for row in rows}


@lru_cache(maxsize=2)  # a model and its teacher
def _locate_rows(files: tuple[AnyPath | HubFile, ...], version: str) -> Mapping[str, _Range]:
    return {name: row for rows in map_in_threads(_locate_first_rows, files) for name, row in rows.items()}


def _locate_first_rows(file: AnyPath | HubFile) -> dict[str, _Range]:
    try:
        with file.open("rb") as stream:
            entries = parse_header(stream)
    except ValueError:
        raise ModelError(str(file), "is incomplete or damaged.", "Copy the file again.") from None
    return {name: _Range(file, entry) for name, entry in entries.items() if entry.shape and entry.end > entry.start}
