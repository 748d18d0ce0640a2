"""The Ray Data pipeline that turns files into tokens.

A task reads its own pieces if it can. Reading is a separate stage for files that some node doesn't have, and for large
Parquet row groups, whose pieces would keep a single task busy for long.

The stages are functions rather than actors. Ray reruns a function whose node is lost, and reuses its process, which
keeps the tokenizer. So an execution starts quickly, and each window can have its own.
"""

import gc
from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import TYPE_CHECKING

from raylm.cluster.connection import set_default_variables
from raylm.data.sources.index import PieceSource
from raylm.data.sources.pieces import PieceContent, group_reads
from raylm.data.sources.windows import PiecePart
from raylm.data.stages import as_stage, from_values, place_reads, place_work, stream_values
from raylm.data.tokenization.piece_tokenizer import PieceTokenizer, PieceTokens, TokenizerSettings

if TYPE_CHECKING:
    from ray import ObjectRef

_MAX_TASK_PIECES = 2


def read_and_tokenize(
    parts: Sequence[PiecePart],
    source: PieceSource,
    settings: "ObjectRef[TokenizerSettings]",
    *,
    name: str,
    is_background: bool,
    only_parts: bool = False,
) -> Iterator[PieceTokens]:
    """Yields the tokens of a window's pieces, in any order.

    Args:
        name: The execution's name in Ray's dashboard.
        is_background: Whether workers are training at the same time.
        only_parts: Whether to tokenize the parts without the rest of their piece.

    Raises:
        DataError: A file can't be read or has changed.
    """
    part_of = {part.piece: part for part in parts}
    pieces = list(part_of)
    reads = group_reads(pieces)
    work = place_work(is_background=is_background)
    reading = work  # Ray Data fuses stages that have the same options
    is_local = source.is_local(pieces)
    if is_local or max(map(len, reads)) > _MAX_TASK_PIECES:
        reading = place_reads(is_local=is_local, is_background=is_background)

    def tokenize_piece(read: PieceContent) -> Iterator[PieceTokens]:
        part = part_of[read.piece]
        yield _tokenize(_load_tokenizer(settings), part, read.content, only_part=only_parts)

    dataset = (
        from_values(reads).flat_map(as_stage(source.read_pieces), **reading).flat_map(as_stage(tokenize_piece), **work)
    )
    return stream_values(dataset, name=name)


def _tokenize(tokenizer: PieceTokenizer, part: PiecePart, content: bytes, *, only_part: bool) -> PieceTokens:
    gc.disable()  # garbage collection would take a fifth of the time
    try:
        with set_default_variables({"TOKENIZERS_PARALLELISM": "false"}):  # or each task would use all cores
            return tokenizer.tokenize(part, content, only_part=only_part)
    finally:
        gc.enable()


@lru_cache(maxsize=2)
def _load_tokenizer(settings: "ObjectRef[TokenizerSettings]") -> PieceTokenizer:
    import ray

    return PieceTokenizer(ray.get(settings))
