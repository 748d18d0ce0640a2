"""Loads tokenizers, and the processors of vision-language models.

Use `load_tokenizer` rather than `AutoTokenizer`, which misreads some models' files. vLLM gets the same repairs from
`make_tokenizer_options`. Even previews load a tokenizer this way, although that imports PyTorch, because only
`AutoTokenizer` knows when to overrule the class that a model's files name.
"""

from collections.abc import Mapping
from copy import deepcopy
from typing import TYPE_CHECKING, Any

from raylm.errors import TORCHVISION, ModelError, first_line
from raylm.models.files.folder import read_json
from raylm.models.files.missing_files import check_tokenizer_files
from raylm.models.files.opened import open_model
from raylm.models.remote_code import USE_BUILT_IN, explain_code_failure, needs_own_code
from raylm.models.tokenizer_repair import repair_tokenizer

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase, PreTrainedTokenizerFast, ProcessorMixin

_SENTENCE = "the cat is in the house"


def load_tokenizer(
    folder: str, *, revision: str | None = None, trust_remote_code: bool = False
) -> "PreTrainedTokenizerFast":
    """Returns the fast tokenizer of a model.

    Args:
        folder: A folder, URI or Hub ID.

    Raises:
        ModelError: It cannot be loaded, loses spaces, or is not a fast tokenizer, which is needed for token offsets.
    """
    from transformers import AutoTokenizer

    local = open_model(folder, revision).fetch()
    runs_own_code = trust_remote_code and needs_own_code(folder, revision)
    if not runs_own_code:
        check_tokenizer_files(folder, local)
    try:
        with explain_code_failure(folder, runs_own_code):
            tokenizer = AutoTokenizer.from_pretrained(str(local), trust_remote_code=runs_own_code)
    except (OSError, ValueError) as error:
        for file in sorted(local.glob("*.json")):
            read_json(file)  # names a truncated file, which Transformers doesn't
        problem = f"cannot load the tokenizer: {first_line(error)}"
        raise ModelError(folder, problem, "Check the path or Hub ID.") from None
    except ImportError as error:
        raise ModelError(folder, f"cannot load the tokenizer: {first_line(error)}", TORCHVISION) from None
    if not getattr(tokenizer, "is_fast", False):
        remedy = USE_BUILT_IN if runs_own_code else "Add a tokenizer.json."
        raise ModelError(folder, "has no fast tokenizer, which exact loss masks need.", remedy)
    tokenizer = repair_tokenizer(tokenizer, local) or tokenizer
    check_spaces(tokenizer, folder)
    tokenizer.name_or_path = folder  # the download's path means nothing on other nodes
    if tokenizer.eos_token is None:
        _adopt_special_tokens(tokenizer, open_model(folder, revision).config)
    return tokenizer


def check_spaces(tokenizer: "PreTrainedTokenizerBase", name: str) -> None:
    """Raises ModelError unless the words of a plain English sentence survive encoding and decoding."""
    if tokenizer.unk_token_id in tokenizer.encode(_SENTENCE.replace(" ", ""), add_special_tokens=False):
        return  # it's for another alphabet, such as DNA's
    decoded = str(tokenizer.decode(tokenizer.encode(_SENTENCE, add_special_tokens=False)))
    if decoded.lower().split() != _SENTENCE.split():
        remedy = "Copy the original model's tokenizer.json and tokenizer_config.json into this model's folder."
        raise ModelError(name, f"has a damaged tokenizer, which turns {_SENTENCE!r} into {decoded!r}.", remedy)


def list_control_tokens(tokenizer: "PreTrainedTokenizerBase") -> tuple[str, ...]:
    """Returns a tokenizer's special tokens, longest first."""
    names = {str(token) for token in tokenizer.added_tokens_decoder.values() if token.special}
    named = {token for token in tokenizer.all_special_tokens if token}
    return tuple(sorted(names | named, key=lambda token: (-len(token), token)))


def detect_added_bos(tokenizer: "PreTrainedTokenizerBase") -> str:
    """Returns what the tokenizer puts before plain text: its start token (BOS), GLM's two, or an empty string."""
    encoded = tokenizer("a", return_special_tokens_mask=True)
    is_added = encoded["special_tokens_mask"]
    num_added = is_added.index(0) if 0 in is_added else 0
    return "".join(tokenizer.convert_ids_to_tokens(encoded["input_ids"][:num_added]))


def _adopt_special_tokens(tokenizer: "PreTrainedTokenizerFast", config: Mapping[str, Any]) -> None:
    """Gives a tokenizer the start and end token that only config.json names. Ids that are not special tokens of the
    tokenizer are ignored, because they can be the unchanged defaults of the architecture."""
    special = {index: token.content for index, token in tokenizer.added_tokens_decoder.items() if token.special}
    for name in ("bos_token", "eos_token"):
        index = config.get(f"{name}_id")
        if getattr(tokenizer, name) is None and isinstance(index, int) and index in special:
            setattr(tokenizer, name, special[index])


def load_processor(
    folder: str,
    *,
    revision: str | None = None,
    trust_remote_code: bool = False,
    image_options: Mapping[str, Any] | None = None,
) -> "ProcessorMixin | PreTrainedTokenizerBase":
    """Returns the processor of a vision-language model, or the tokenizer of another model.

    Args:
        folder: See load_tokenizer.
        image_options: See `model.image_processor`.

    Raises:
        ModelError: It cannot be loaded.
    """
    from transformers import AutoProcessor

    local = open_model(folder, revision).fetch()
    runs_own_code = trust_remote_code and needs_own_code(folder, revision)
    try:
        with explain_code_failure(folder, runs_own_code):
            processor = AutoProcessor.from_pretrained(str(local), trust_remote_code=runs_own_code)
    except (ImportError, OSError, ValueError) as error:
        problem = f"cannot load the image processor: {first_line(error)}"
        raise ModelError(folder, problem, "Some models need torchvision: see docs/vision.md.") from None
    if not hasattr(processor, "tokenizer"):
        processor = repair_tokenizer(processor, local) or processor
    elif repaired := repair_tokenizer(processor.tokenizer, local):
        processor.tokenizer = repaired
    if image_options:  # AutoProcessor would also pass them to the tokenizer and the video processor
        settings = {**read_image_settings(folder, revision), **deepcopy(image_options)}  # Qwen-VL edits `size` in place
        processor.image_processor = processor.image_processor.from_dict(settings)
    return processor


def read_image_settings(folder: str, revision: str | None) -> dict[str, Any]:
    """Returns the image processor's settings as a model's files have them."""
    from transformers import ImageProcessingMixin

    settings, _ = ImageProcessingMixin.get_image_processor_dict(str(open_model(folder, revision).fetch()))
    return dict(settings)


def get_placeholder_token(processor: "ProcessorMixin") -> str:
    """Returns the token that chat templates write in place of an image."""
    return str(getattr(processor, "boi_token", None) or processor.image_token)
