"""`raylm vocab extend`: adds tokens to a tokenizer (tokenizer.py) and to its model
(models/vocabulary.py)."""

import logging
from dataclasses import dataclass, replace
from pathlib import Path

from raylm.cluster.ray_jobs import exclude_from_uploads
from raylm.config.objective import SUPERVISED
from raylm.config.vocabulary import VocabularyConfig
from raylm.data.dataset import Use, open_dataset
from raylm.data.detection.advice import check_layout
from raylm.data.detection.rows import make_row_parser
from raylm.errors import DataError, ModelError
from raylm.exporting.base_files import report_differences
from raylm.exporting.save import check_output_folder, copy_base_files
from raylm.exporting.shards import iterate_unique_tensors, write_model
from raylm.exporting.vocabulary.corpus import iterate_texts
from raylm.exporting.vocabulary.tokenizer import VocabularyExtension, check_supports_merges
from raylm.models.files.export_record import read_record
from raylm.models.files.hub_snapshot import resolve_commit
from raylm.models.files.opened import locate_model, open_model
from raylm.models.files.weight_files import check_conversion
from raylm.models.files.writing import write_model_folder
from raylm.models.load import load_as_stored, read_stored_dtype
from raylm.models.tokenizer import load_tokenizer
from raylm.models.vocabulary import extend_embeddings, read_vocab_size
from raylm.runs.outputs import parse_output, stage_output
from raylm.runs.resolve import resolve_models
from raylm.storage.paths import to_location
from raylm.utils.display import ReadableResult

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class VocabularyResult(ReadableResult):
    """The extended model.

    Attributes:
        tokens: Number of tokens from the configuration.
        learned_tokens: Number of tokens learned from the corpus.
        vocab_size_before: The embedding's original vocabulary size.
        vocab_size: Its new vocabulary size.

    Example:
        print(raylm.extend_vocabulary("vocabulary.yaml").first_new_id)
    """

    output: str
    tokens: int
    learned_tokens: int
    first_new_id: int
    vocab_size_before: int
    vocab_size: int


def check_extension(config: VocabularyConfig) -> int:
    """Checks the output folder, corpus and model, and returns the embedding's vocabulary size.

    Raises:
        RaylmError: The output folder isn't empty or would be deleted with its Ray job, the corpus files are missing, or
            the model is missing or in an unsupported format.
    """
    check_output_folder(parse_output(config.output))
    check_layout(open_dataset(config.corpus, Use.CORPUS, "the corpus setting").files, make_row_parser({}), SUPERVISED)
    model = resolve_models(config).base_model_config
    check_conversion(model)
    return read_vocab_size(model)


def run_extension(config: VocabularyConfig) -> VocabularyResult:
    """Extends a tokenizer and its model and writes both. Loads the weights last, after all checks.

    Raises:
        RaylmError: The settings, model or data can't be used.
    """
    output = parse_output(config.output)
    config = config.replace({"revision": resolve_commit(config.model, config.revision)})
    old_vocab_size = check_extension(config)
    config = resolve_models(config)
    folder = str(open_model(locate_model(config.model), config.revision).fetch())
    tokenizer = load_tokenizer(folder, revision=config.revision, trust_remote_code=config.trust_remote_code)
    if config.corpus:
        check_supports_merges(tokenizer.backend_tokenizer, config.model)
    extension = VocabularyExtension(tokenizer, config.model)
    if extension.first_id > old_vocab_size:
        raise ModelError(
            config.model,
            f"its tokenizer has ids up to {extension.first_id - 1}, but its embedding has only {old_vocab_size}.",
            "Use the original model's tokenizer, and list the new tokens in tokens or special.",
        )
    extension.add_tokens(config.special, special=True)
    extension.add_tokens(config.tokens, special=False)
    if config.corpus:
        assert config.size is not None
        extension.learn(iterate_texts(config.corpus), min_frequency=config.min_frequency, limit=config.size)
        num_learned = extension.num_learned
        if num_learned < config.size:
            problem = (
                f"has only {num_learned} candidate tokens that would save at least {config.min_frequency} tokens each"
            )
            if not num_learned:
                raise DataError("corpus", f"{problem}.", "Use more text, or lower min_frequency.")
            logger.warning("corpus: %s, instead of %d", problem, config.size)
    num_listed = len(extension.added) - extension.num_learned
    num_learned = extension.num_learned
    vocab_size = max(old_vocab_size, extension.num_tokens)
    logger.info("%s: added %d tokens, and %d learned from the corpus", config.model, num_listed, num_learned)
    model = load_as_stored(config.base_model_config)
    extend_embeddings(model, {token.id: token.parts for token in extension.added}, vocab_size=vocab_size)
    with stage_output(output) as staged:
        with write_model_folder(staged, model.config) as scratch:
            write_model(model, iterate_unique_tensors(model), scratch, read_stored_dtype(config.base_model_config))
            extension.save(scratch)
            exclude_from_uploads(scratch)
            copy_base_files(model, scratch, tokenizer=None)
            if record := read_record(Path(folder)):
                replace(record, kept_ratio=None, dtype_ratios={}).write(scratch)
        report_differences(model, staged)
    location = to_location(output)
    return VocabularyResult(location, num_listed, num_learned, extension.first_id, old_vocab_size, vocab_size)
