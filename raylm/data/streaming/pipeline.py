"""The Ray Data pipeline that turns files into tokens.

Each output row is a tokenized sequence (TOKENS_SCHEMA or PROMPTS_SCHEMA), plus a `piece` column that says where it
belongs. Pieces are tokenized and cached as a unit, wherever Ray Data cuts its blocks.

A task reads its own pieces if it can. Reading is a separate stage for files that some node doesn't have, and for large
Parquet row groups, whose pieces would keep a single task busy for long.

The stages are functions rather than actors. Ray reruns a function whose node is lost, and reuses its process, which
keeps the tokenizer. So an execution starts quickly, and each window can have its own.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING

import pyarrow as pa
import pyarrow.compute as pc

from raylm.data.dataset import FileDataset
from raylm.data.stages import as_stage, as_table_stage, from_values, load_shared, place_reads, place_work, stream_values
from raylm.data.streaming.index import PieceSource
from raylm.data.streaming.piece_tokenizer import PieceTokenizer, PieceTokens
from raylm.data.streaming.pieces import PieceContent, group_reads
from raylm.data.streaming.windows import PieceSlice
from raylm.utils.environment import set_default_variables
from raylm.utils.garbage import pause_collection

if TYPE_CHECKING:
    from ray import ObjectRef

ONE_THREAD = {"TOKENIZERS_PARALLELISM": "false", "RAYON_NUM_THREADS": "1", "FASTOKENS_BPE_THREADS": "1"}
"""Environment variables that keep a task's tokenizers from starting a thread for every core."""
_MAX_TASK_PIECES = 2
_BLOCKS_PER_PIECE = 8
"""Text rarely compresses more than this, so each piece of a large row group fills a block and gets its own task.
`Dataset.repartition` would be exact, but it waits for a free CPU, and training may hold them all."""


def read_and_tokenize(
    slices: Sequence[PieceSlice],
    source: PieceSource,
    dataset: "ObjectRef[FileDataset]",
    *,
    name: str,
    is_background: bool,
    only_slices: bool = False,
) -> Iterator[PieceTokens]:
    """Yields the tokens of a window's pieces, in any order.

    Args:
        name: The execution's name in Ray's dashboard.
        is_background: See `place_work`.
        only_slices: Whether to tokenize the slices without the rest of their piece.

    Raises:
        DataError: A file can't be read or has changed.
    """
    pieces = [slice_.piece for slice_ in slices]
    numbers = {piece: number for number, piece in enumerate(pieces)}
    reads = group_reads(pieces)
    work = place_work(is_background=is_background)
    reading = work  # Ray Data fuses stages that have the same options
    is_local = source.is_local(pieces)
    has_large_reads = max(map(len, reads)) > _MAX_TASK_PIECES
    if is_local or has_large_reads:
        reading = place_reads(is_local=is_local, is_background=is_background)

    def tokenize_piece(read: PieceContent) -> pa.Table:
        number = numbers[read.piece]
        tokenizer = PieceTokenizer(load_shared(dataset))
        with tokenizing_in_task():
            tokens = tokenizer.tokenize(slices[number], read.content, only_slice=only_slices)
        piece = {"number": number, "num_sequences": tokens.table.num_rows, "may_cache": tokens.may_cache}
        return tokens.table.append_column("piece", pa.repeat(piece, tokens.table.num_rows))

    block_bytes = source.config.max_piece_bytes // _BLOCKS_PER_PIECE if has_large_reads else None
    pipeline = (
        from_values(reads, block_bytes=block_bytes)
        .flat_map(as_stage(source.read_pieces), **reading)
        .map_batches(as_table_stage(tokenize_piece), batch_size=None, batch_format="pyarrow", **work)
    )
    return _collect_pieces(stream_values(pipeline, name=name), slices)


def _collect_pieces(blocks: Iterable[pa.Table], slices: Sequence[PieceSlice]) -> Iterator[PieceTokens]:
    """Yields each piece once all its sequences have arrived. Filtering copies them, which frees the object store."""
    arrived: defaultdict[int, list[pa.Table]] = defaultdict(list)
    for block in blocks:
        numbers = pc.struct_field(block["piece"], "number")
        for number in pc.unique(numbers).to_pylist():
            rows = block.filter(pc.equal(numbers, number))
            piece = rows["piece"][0].as_py()
            arrived[number].append(rows.drop_columns("piece"))
            if sum(map(len, arrived[number])) == piece["num_sequences"]:
                yield PieceTokens(slices[number], pa.concat_tables(arrived.pop(number)), piece["may_cache"])


@contextmanager
def tokenizing_in_task() -> Iterator[None]:
    """Sets up a Ray task's process for tokenizing, until the block ends."""
    with pause_collection(), set_default_variables(ONE_THREAD):
        yield
