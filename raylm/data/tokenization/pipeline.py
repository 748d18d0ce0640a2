"""Tokenized rows in Ray's object store: rows are read, rendered and tokenized once, then read by index in any order.

Blocks are in the shared memory of each node and spill to disk if they do not fit; tasks read them without a copy. The
driver has only a table of lengths and positions. Later runs read the blocks from the cache.
"""

import gc
import hashlib
import json
import logging
import math
import os
import random
import warnings
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import chain, groupby, islice
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa

from raylm.config.data import DataConfig, SourceConfig
from raylm.data.sources.files import get_file_size
from raylm.data.sources.readers import RawRow, read_rows
from raylm.data.sources.resolve import SourceFile, count_unused_records, fingerprint_rows, list_files
from raylm.data.templates.chat import ChatTemplate
from raylm.data.templates.resolve import AUTO, load_chat_template
from raylm.data.tokenization.cache import Cache, resolve_cache_root
from raylm.data.tokenization.report import DataReport, make_table
from raylm.data.tokenization.row_tokenizer import HEAD_SCHEMA, RAW_SCHEMA, RowTokenizer
from raylm.data.tokenization.table import TokenTable
from raylm.errors import ModelError, last_line
from raylm.models.tokenizer import load_processor, load_tokenizer
from raylm.utils.cluster import uses_local_ray

if TYPE_CHECKING:
    import ray.data
    from transformers import PreTrainedTokenizerBase, ProcessorMixin

logger = logging.getLogger(__name__)

STAGE_VERSION = 18
"""Part of the cache keys. Increase it with every change after which rows have other tokens."""
READ_ROWS = 1024
READ_BYTES = 8 * 2**20
READ_CPUS = 0.25
TOKENIZE_CPUS = 0.5
"""CPUs of a task in the two stages. The values differ, because Ray Data would otherwise run both stages in one actor.
Their sum is below 1, so that both run on a cluster with one CPU."""
BLOCK_BYTES = 4 * 2**20
"""Target size of the blocks between the two stages. With Ray's default of 128 MiB, one actor could get a whole file."""
SMALL_BYTES = 2**20
"""Files up to this size are tokenized in this process, which takes less time than the start of a worker."""
BYTES_PER_ACTOR = 4 * 2**20


@dataclass(frozen=True, slots=True)
class TokenizerSource:
    """Location of the tokenizer, from which workers load it. name: name of the model, for messages."""

    folder: str
    name: str
    revision: str | None = None
    trust_remote_code: bool = False

    def load(self) -> "PreTrainedTokenizerBase":
        """Returns the tokenizer."""
        return load_tokenizer(self.folder, revision=self.revision, trust_remote_code=self.trust_remote_code)

    def load_processor(self) -> "ProcessorMixin | PreTrainedTokenizerBase":
        """Returns the processor of a vision-language model, or the tokenizer of another model."""
        return load_processor(self.folder, revision=self.revision, trust_remote_code=self.trust_remote_code)


def build_row_tokenizer(
    files: Sequence[SourceFile],
    config: DataConfig,
    source: TokenizerSource,
    tokenizer: "PreTrainedTokenizerBase | None" = None,
    *,
    text_only: bool = False,
) -> RowTokenizer:
    """Returns the tokenizer of the rows of these files. Raises DataError and ModelError if a template is not supported.

    tokenizer: the tokenizer of `source`, if it is already loaded.
    text_only: whether to reject rows with images.
    """
    if tokenizer is None:
        tokenizer = source.load()
    processor_loader = None if text_only else source.load_processor
    return RowTokenizer(tokenizer, config, files, _load_templates(files, config, source, tokenizer), processor_loader)


def _load_templates(
    files: Sequence[SourceFile], config: DataConfig, source: TokenizerSource, tokenizer: "PreTrainedTokenizerBase"
) -> list[ChatTemplate | None]:
    """Returns the template of each file."""
    names = [file.template or config.template for file in files]
    templates: dict[str, ChatTemplate | None] = {}
    for name in set(names):
        try:
            templates[name] = load_chat_template(name, tokenizer, source.name, config.template_options)
        except ModelError:
            if name != AUTO:
                raise
            templates[name] = None  # plain text needs no template; conversations are rejected one by one
    return [templates[name] for name in names]


def tokenize_files(
    sources: Sequence[SourceConfig],
    config: DataConfig,
    source: TokenizerSource,
    *,
    seed: int = 0,
    files: Sequence[SourceFile] = (),
) -> tuple[TokenTable, DataReport]:
    """Reads, renders and tokenizes datasets with Ray Data, in file order, or reads the result from the cache.

    Needs an initialized Ray. Problems of rows are in the report. Raises DataError if a file is missing.

    seed: selects the rows of `data.sample`.
    files: the files of the datasets, if they are already listed.
    """
    import ray

    files = files or list_files(sources)
    count_unused_records(files)
    tokenizer = source.load()
    cache = find_cache(files, config, source, tokenizer, seed, num_nodes=sum(node["Alive"] for node in ray.nodes()))
    blocks = None
    if cache:
        cache.create()
        blocks = _read_cache(cache)
    is_cached = blocks is not None
    refs, heads = blocks or _fetch_heads(_tokenize(files, config, source, tokenizer, seed))
    table, report = make_table(heads, files, sources)
    # Not if a file could not be read, because the next run may succeed, and not with images, because they may change.
    if cache and not is_cached and not report.num_images and not any(row.index < 0 for row in report.rejected):
        _write_cache(cache, refs)
    return replace(table, refs=refs), report


def find_cache(
    files: Sequence[SourceFile],
    config: DataConfig,
    source: TokenizerSource,
    tokenizer: "PreTrainedTokenizerBase",
    seed: int,
    *,
    num_nodes: int = 1,
) -> Cache | None:
    """Returns the cache entry for these files. None if the cache is disabled, or if changes of a file could not be
    detected."""
    root = resolve_cache_root(config.cache, num_nodes=num_nodes)
    if root is None:
        return None
    versions = [fingerprint_rows(file) for file in files]
    if not all(versions):
        return None
    templates = [
        template.to_jinja() if template else "" for template in _load_templates(files, config, source, tokenizer)
    ]
    options = {"max_seq_len", "loss_on", "truncation", "allow_special_tokens", "role_map", "sample", "max_rows"}
    if config.system:
        options.add("system")
    if any("strftime_now" in template for template in templates):
        options.add("date")
    parts = [
        STAGE_VERSION,
        [file.get_row_settings() for file in files],
        versions,
        templates,
        tokenizer.backend_tokenizer.to_str(),
        tokenizer.special_tokens_map,
        config.model_dump(include=options),
        seed if config.sample < 1 else 0,
    ]
    return Cache(root, hashlib.sha256(json.dumps(parts, sort_keys=True, default=str).encode()).hexdigest()[:40])


def _fetch_heads(refs: list["ray.ObjectRef"]) -> tuple[list["ray.ObjectRef"], list[pa.Table]]:
    """Returns the references of blocks, and the blocks without their tokens."""
    import ray

    select = ray.remote(num_cpus=0)(lambda block: block.select(HEAD_SCHEMA.names))
    return refs, ray.get([select.remote(ref) for ref in refs])


def _tokenize(
    files: Sequence[SourceFile],
    config: DataConfig,
    source: TokenizerSource,
    tokenizer: "PreTrainedTokenizerBase",
    seed: int,
) -> list["ray.ObjectRef"]:
    """Returns references of blocks of TOKENS_SCHEMA, in file order.

    One task per file reads rows, or one per dataset with `data.max_rows`, and actors tokenize them. The actors get the
    tokenizer itself: loading it would import PyTorch, which takes three times as long.
    """
    import ray.data

    sizes = [get_file_size(file.path) for file in files]
    total_bytes = None if None in sizes else sum(size or 0 for size in sizes)
    if total_bytes is not None and total_bytes <= SMALL_BYTES:
        rows = build_row_tokenizer(files, config, source, tokenizer)
        return [ray.put(rows.tokenize(raw)) for raw in read_files(range(len(files)), files, config, seed)]
    num_cpus = int(ray.cluster_resources().get("CPU", 1))
    num_actors = max(1, num_cpus)
    if total_bytes is not None:
        num_actors = max(1, min(num_cpus, math.ceil(total_bytes / BYTES_PER_ACTOR)))
    groups = groupby(range(len(files)), lambda file_index: files[file_index].source if config.max_rows else file_index)
    tasks = [{"files": list(file_indices)} for _, file_indices in groups]
    raw = ray.data.from_items(tasks, override_num_blocks=len(tasks)).map_batches(
        lambda batch: read_files(chain(*batch["files"].to_pylist()), files, config, seed),
        batch_size=1,
        batch_format="pyarrow",
        num_cpus=READ_CPUS,
    )
    # Ray Data adds actors one by one, when the first is busy. If the number is known, all start at once.
    pool = ray.data.ActorPoolStrategy(min_size=1 if total_bytes is None else num_actors, max_size=num_actors)
    dataset = tokenize_stage(raw, files, config, source, tokenizer, pool, num_threads=max(1, num_cpus // num_actors))
    return list(dataset.materialize().to_arrow_refs())


def tokenize_stage(
    raw: "ray.data.Dataset",
    files: Sequence[SourceFile],
    config: DataConfig,
    source: TokenizerSource,
    tokenizer: "PreTrainedTokenizerBase",
    pool: "ray.data.ActorPoolStrategy",
    *,
    num_threads: int,
    num_cpus: float = TOKENIZE_CPUS,
) -> "ray.data.Dataset":
    """Tokenizes a dataset of RAW_SCHEMA and returns a dataset of TOKENS_SCHEMA in the same order.

    pool: compute strategy of the actors.
    num_threads, num_cpus: per actor.
    """
    import ray

    loaded = None if source.trust_remote_code else tokenizer  # workers may not be able to import remote code
    # On a single machine, an actor that needs too much memory would only die again. Ray also prints a line for each
    # actor that can restart, in the middle of the progress line.
    restarts = {"max_restarts": 0} if uses_local_ray() else {}
    with warnings.catch_warnings():
        # Ray 2.60 warns that `max_restarts` will move, but has no other place for it yet.
        warnings.simplefilter("ignore", ray.util.annotations.RayDeprecationWarning)
        dataset = raw.map_batches(
            _TokenizeStage,
            fn_constructor_args=(files, config, source, ray.put(loaded), num_threads),
            batch_size=READ_ROWS,
            batch_format="pyarrow",
            num_cpus=num_cpus,
            compute=pool,
            **restarts,
        )
    dataset.context.execution_options.preserve_order = True
    dataset.context.target_max_block_size = BLOCK_BYTES
    dataset.context.enable_progress_bars = False
    return dataset


def read_files(
    file_indices: Iterable[int], files: Sequence[SourceFile], config: DataConfig, seed: int
) -> Iterator[pa.Table]:
    """Reads files as RAW_SCHEMA, in batches, up to `data.max_rows` of each dataset."""
    num_rows: Counter[int] = Counter()
    for file_index in file_indices:
        source = files[file_index].source
        remaining = config.max_rows and config.max_rows - num_rows[source]
        rows = islice(select_rows(file_index, files[file_index], config, seed), remaining)
        for table in iter_raw_tables((file_index, row) for row in rows):
            num_rows[source] += table.num_rows
            yield table


def iter_raw_tables(rows: Iterable[tuple[int, RawRow]]) -> Iterator[pa.Table]:
    """Yields rows as RAW_SCHEMA, in batches. rows: index of the file, and row."""
    file_indices: list[int] = []
    batch: list[RawRow] = []
    size = 0
    for file_index, row in rows:
        file_indices.append(file_index)
        batch.append(row)
        size += len(row.text or "")
        if len(batch) == READ_ROWS or size > READ_BYTES:
            yield build_raw_table(file_indices, batch)
            file_indices = []
            batch = []
            size = 0
    yield build_raw_table(file_indices, batch)


def select_rows(file_index: int, file: SourceFile, config: DataConfig, seed: int) -> Iterator[RawRow]:
    """Yields the rows of a file that `data.sample` selects, by the seed and the index of the file."""
    draw = random.Random(f"{seed} {file_index}").random
    rows = read_rows(file.path, file.options)
    return (row for row in rows if row.text is None or draw() < config.sample)


def build_raw_table(file: int | Sequence[int], rows: Sequence[RawRow]) -> pa.Table:
    """Returns rows as RAW_SCHEMA. file: index of their file, or of the file of each row."""
    columns = {name: [getattr(row, name) for row in rows] for name in RAW_SCHEMA.names[1:]}
    return pa.table({"file": np.full(len(rows), file), **columns}, schema=RAW_SCHEMA)


class _TokenizeStage:
    """Tokenizes batches in an actor of Ray Data."""

    def __init__(
        self,
        files: Sequence[SourceFile],
        config: DataConfig,
        source: TokenizerSource,
        tokenizer_ref: "ray.ObjectRef",
        num_threads: int,
    ) -> None:
        """tokenizer_ref: reference of the tokenizer, or of None if the actor has to load it.
        num_threads: threads of the tokenizer. By default, every actor would use one per core of the node.
        """
        import ray

        os.environ["RAYON_NUM_THREADS"] = str(num_threads)
        self._rows = build_row_tokenizer(files, config, source, ray.get(tokenizer_ref))
        gc.freeze()
        gc.set_threshold(10**6)  # garbage collection would take a fifth of the time

    def __call__(self, batch: pa.Table) -> pa.Table:
        return self._rows.tokenize(batch)


def _write_cache(cache: Cache, refs: list["ray.ObjectRef"]) -> None:
    """Writes the blocks to the cache. If the disk is full, the run continues without it."""
    import ray

    write = ray.remote(num_cpus=TOKENIZE_CPUS)(lambda block: cache.write(block))
    try:
        cache.commit(ray.get([write.remote(ref) for ref in refs]))
    except (OSError, ray.exceptions.RayTaskError) as error:
        reason = last_line(error) or type(error).__name__
        logger.warning("%s: cannot write the cache, so the next run tokenizes again: %s", cache.where, reason)


def _read_cache(cache: Cache) -> tuple[list["ray.ObjectRef"], list[pa.Table]] | None:
    """Returns the blocks of a complete entry in the form of `_fetch_heads`, or None."""
    import ray

    read = ray.remote(num_cpus=TOKENIZE_CPUS)(lambda shard: cache.read(shard))
    try:
        shards = cache.list_shards()
        if shards is None:
            return None
        blocks = _fetch_heads([read.remote(shard) for shard in shards])
    except (OSError, ValueError, KeyError, ray.exceptions.RayTaskError) as error:
        logger.warning("%s: the cache is damaged, tokenizing again: %s", cache.where, last_line(error))
        return None
    logger.info("reading tokenized rows from the cache %s", cache.where)
    return blocks
