"""Validates and loads the images in dataset rows.

A tokenized row stores only image paths or URLs. An image's tokens depend only on its size, so `ImageTokenExpander` gets
them from a blank image, and packing, shuffling and resuming need no special case. Workers decode the pixels in the
background, just ahead of the step that needs them (data/batching/prefetch.py).

Each image is also read once during data preparation, to catch missing and damaged files before the run starts.
"""

import base64
import binascii
import hashlib
import io
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import cached_property, lru_cache
from typing import TYPE_CHECKING, Any

import numpy as np
from pydantic import JsonValue

from raylm.data.files.listing import is_image
from raylm.data.formats.segments import Segment
from raylm.data.problems import RowProblem
from raylm.data.schema import IMAGE_MARK, Message, parse_image_reference
from raylm.errors import ModelError, RaylmError, first_line, join_names
from raylm.models.tokenizer import get_placeholder_token
from raylm.storage.files import LFS_POINTER, is_lfs_pointer
from raylm.storage.filesystem import describe_io_error, format_path, locate_beside
from raylm.storage.locations import parse_location
from raylm.utils.formatting import format_count

if TYPE_CHECKING:
    from PIL import Image, ImageFile
    from transformers import PreTrainedTokenizerBase, ProcessorMixin

IMAGE_FORMATS = ("BMP", "GIF", "JPEG", "JPEG2000", "PNG", "PPM", "TIFF", "WEBP")
MAX_BYTES = 64 * 2**20
MAX_PIXELS = 100_000_000
PLACEHOLDER = "<image>"
"""The image placeholder used by LLaVA and LLaMA-Factory."""
IGNORE_IMAGES = "To use only the text, set 'columns.images=[]'."
IMAGE_VALUES = "a path with its extension, a URL, or base64 that follows `data:image/png;base64,`"
"""What an image column may hold, for messages."""
USE_IMAGE_FOLDER = "If a dataset's images are elsewhere, use 'data={path: FILE, image_folder: FOLDER}'."
_EXIF_ORIENTATION = 0x0112
_TRANSPOSED = (5, 6, 7, 8)
"""EXIF orientations that exchange width and height."""


def place_images(messages: Sequence[Message], images: Sequence[JsonValue]) -> list[Message]:
    """Returns messages with an IMAGE_MARK for each image, and its reference in `images`.

    Args:
        images: Images of the row, for the positions without a reference of their own. Positions are content parts of
            type `image`, or else `<image>` in texts. If there are none, the images precede the first user message.

    Raises:
        RowProblem: The numbers of images and positions differ.
    """
    placed = [message.copy() for message in messages]
    if not any(IMAGE_MARK in message["content"] for message in placed):
        for message in placed:
            message["content"] = message["content"].replace(PLACEHOLDER, IMAGE_MARK)
    if not any(IMAGE_MARK in message["content"] for message in placed):
        first = next((message for message in placed if message["role"] == "user"), placed[0])
        first["content"] = IMAGE_MARK * len(images) + first["content"]
    remaining = iter([parse_image_reference(image) for image in images])
    num_open_positions = 0
    for message in placed:
        if count := message["content"].count(IMAGE_MARK):
            references = message.get("images") or [None] * count
            num_open_positions += references.count(None)
            message["images"] = [image or next(remaining, None) for image in references]
    if num_open_positions != len(images):
        positions = format_count(num_open_positions, "position")
        problem = f"has {positions} for images, but {format_count(len(images), 'image')}."
        raise RowProblem(problem, "Write <image> once for each image.")
    return placed


class ImageTokenExpander:
    """Inserts image placeholder tokens into rendered conversations, just as the model's processor does.

    Args:
        load_processor: Returns the processor of the model, or its tokenizer if it accepts only text. Called for the
            first row with images. None to reject these rows.
        allow_paths: `data.allow_image_paths`.
    """

    def __init__(
        self, load_processor: Callable[[], "ProcessorMixin | PreTrainedTokenizerBase"] | None, *, allow_paths: bool
    ) -> None:
        self._allow_paths = allow_paths
        self._load_processor = load_processor
        self._cached_inspect = lru_cache(maxsize=1024)(inspect_image)
        self._cached_expand = lru_cache(maxsize=4096)(self._expand)
        self.num_conversations = 0
        """Number of calls to `insert`."""

    @cached_property
    def _processor(self) -> "ProcessorMixin":
        if self._load_processor is None:
            raise RowProblem("has images, but servers and reward models can score only text.", IGNORE_IMAGES)
        processor = self._load_processor()
        if not hasattr(processor, "image_processor"):
            raise RowProblem("has images, but the model accepts only text.", f"Use a vision model. {IGNORE_IMAGES}")
        return processor

    @cached_property
    def _accepts_images(self) -> bool:
        with suppress(ModelError):  # some models for text name a processor that they lack
            return self._load_processor is not None and hasattr(self._load_processor(), "image_processor")
        return False

    def check_marks(self, value: str | Sequence[Any] | Mapping[str, Any], unused_columns: Sequence[str]) -> None:
        """Raises RowProblem if the model accepts images and a parsed row contains `<image>` but has no images.

        Args:
            unused_columns: Listed in the error, since one of them may hold the images.
        """
        if PLACEHOLDER in str(value) and self._accepts_images:
            names = join_names(unused_columns) or "none"
            remedy = f"If they're in another column, set `columns.images=NAME`. Unused columns: {names}."
            raise RowProblem(f"contains {PLACEHOLDER}, but has no images.", remedy)

    def check_ids(self, ids: np.ndarray) -> None:
        """Raises RowProblem if a text-only row's ids, shape (tokens,), contain an image token."""
        if self._accepts_images and self.image_token in ids:
            raise RowProblem("has an image token but no images.", "Write the row as messages with images.")

    @cached_property
    def image_token(self) -> int:
        """The token id that stands for part of an image."""
        return int(self._processor.image_token_id)

    def insert(
        self, sequences: Sequence[Sequence[Segment]], messages: Sequence[Mapping[str, Any]], dataset: str
    ) -> list[list[Segment]]:
        """Returns the sequences of a conversation with a segment for each image, which carries no loss.

        Args:
            dataset: Path of the dataset file, to which the paths of images are relative.

        Raises:
            RowProblem: An image cannot be used, or the template did not write one position for each image.
        """
        self.num_conversations += 1
        images = [
            (turn, self._locate(reference, dataset))
            for turn, message in enumerate(messages)
            for reference in message.get("images", ())
        ]
        token = get_placeholder_token(self._processor)
        result = []
        for sequence in sequences:
            last_turn = max(segment.turn for segment in sequence)
            expected = [image for turn, image in images if turn <= last_turn]
            num_placeholders = sum(segment.text.count(token) for segment in sequence if not segment.literal)
            if num_placeholders != len(expected):
                raise RowProblem(
                    f"has {len(expected)} images, but its chat template writes {num_placeholders}.",
                    "Set template=auto, and remove control tokens from the text.",
                )
            remaining = iter(expected)
            parts: list[Segment] = []
            for segment in sequence:
                if segment.literal:
                    parts.append(segment)
                    continue
                first, *others = segment.text.split(token)
                parts.append(replace(segment, text=first))
                for text in others:
                    size, image = self._cached_inspect(next(remaining))
                    parts += [Segment(self._cached_expand(size), False, image=image), replace(segment, text=text)]
            result.append([part for part in parts if part.text])
        return result

    def _locate(self, reference: str, dataset: str) -> str:
        """Returns the location of an image. Training opens only locations that this method has returned."""
        if not self._allow_paths and not reference.startswith("data:"):
            problem = "names an image by a path or URL, which allow_image_paths=false forbids."
            raise RowProblem(problem, "Write the image as a data: URL.")
        return locate_image(reference, dataset)

    def _expand(self, size: tuple[int, int]) -> str:
        """Returns the text that the processor writes for an image of this size."""
        from PIL import Image

        options = {"return_text_replacement_offsets": True}
        texts = [get_placeholder_token(self._processor)]
        images = [[Image.new("RGB", size)]]
        written = self._processor(text=texts, images=images, text_kwargs=options)
        return str(written["text_replacement_offsets"][0][0]["replacement"])


def locate_image(reference: str, dataset: str) -> str:
    """Returns an image's absolute path or URL. Relative paths start from the `dataset` file's folder."""
    return reference if reference.startswith("data:") else locate_beside(dataset, reference)


def locate_message_images(message: Mapping[str, Any], dataset: str) -> Mapping[str, Any]:
    """Returns a message with `locate_image` applied to its images."""
    if "images" not in message:
        return message
    return {**message, "images": [locate_image(image, dataset) for image in message["images"]]}


def as_content_parts(message: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a message in OpenAI's format, with images as content parts."""
    if "images" not in message:
        return dict(message)
    first, *texts = message["content"].split(IMAGE_MARK)
    parts: list[dict[str, Any]] = [{"type": "text", "text": first}]
    for image, text in zip(message["images"], texts, strict=True):
        parts += [{"type": "image_url", "image_url": {"url": image}}, {"type": "text", "text": text}]
    kept = {key: value for key, value in message.items() if key != "images"}
    return {**kept, "content": [part for part in parts if part.get("text") != ""]}


def inspect_image(location: str) -> tuple[tuple[int, int], str]:
    """Returns an image's width and height, plus its location with a digest for `load_image`.

    A damaged file can have a valid header, so the image is decoded (JPEGs at one-eighth size).

    Raises:
        RowProblem: The image can't be read.
    """
    with _name_image_in_errors(location):
        data = _read(location)
        image = _open(data)
        size = image.size
        if image.getexif().get(_EXIF_ORIENTATION) in _TRANSPOSED:
            size = (image.height, image.width)
        image.draft("RGB", (1, 1))
        image.load()
    return size, f"{_compute_digest(data)} {location}"


def load_image(pinned_location: str) -> "Image.Image":
    """Returns a PIL RGB image for the model's processor.

    Args:
        pinned_location: From `inspect_image`.

    Raises:
        RowProblem: The image can't be read or has changed.
    """
    digest, _, location = pinned_location.partition(" ")
    with _name_image_in_errors(location):
        data = _read(location)
        if _compute_digest(data) != digest:
            raise RowProblem("has changed since the run started.", "Start the run again.")
        return _convert_to_rgb(_open(data))


def load_message_images(messages: Sequence[Mapping[str, Any]], dataset: str) -> list["Image.Image"]:
    """Loads the messages' images as RGB. Relative paths start from the `dataset` file's folder.

    Raises:
        RowProblem: An image is unreadable, too large, animated or in an unsupported format.
    """
    images = []
    for location in [locate_image(image, dataset) for message in messages for image in message.get("images", ())]:
        with _name_image_in_errors(location):
            images.append(_convert_to_rgb(_open(_read(location))))
    return images


@contextmanager
def _name_image_in_errors(location: str) -> Iterator[None]:
    """Adds the name of the image to problems, and converts the errors of decoders to RowProblem."""
    try:
        yield
    except RowProblem as problem:
        raise RowProblem(f"image {describe_image(location)} {problem.problem}", problem.remedy) from None
    except Exception as error:  # each format has its own decoder
        describe_io_error = first_line(error).rstrip(".")
        raise RowProblem(f"image {describe_image(location)} cannot be decoded: {describe_io_error}.") from None


def _convert_to_rgb(image: "Image.Image") -> "Image.Image":
    """Converts an image as servers do: upright, with white in place of transparent parts."""
    from PIL import Image, ImageOps

    image = ImageOps.exif_transpose(image)
    if image.mode in ("RGBA", "LA", "PA") or "transparency" in image.info:
        image = image.convert("RGBA")
        return Image.alpha_composite(Image.new("RGBA", image.size, "white"), image).convert("RGB")
    return image.convert("RGB")


def as_data_url(path: str) -> str:
    """Returns an image file as a data: URL, for requests to a server. Raises RowProblem if it cannot be used."""
    with _name_image_in_errors(path):
        data = _read(path)
        image = _open(data)
        image.load()
        return f"data:{image.get_format_mimetype()};base64,{base64.b64encode(data).decode()}"


def _open(data: bytes) -> "ImageFile.ImageFile":
    from PIL import Image, UnidentifiedImageError

    try:
        image = Image.open(io.BytesIO(data), formats=IMAGE_FORMATS)
    except UnidentifiedImageError:
        raise RowProblem(f"is not an image in a supported format ({', '.join(IMAGE_FORMATS)}).") from None
    if image.width * image.height > MAX_PIXELS:
        raise RowProblem(f"has {image.width} x {image.height} pixels, more than {MAX_PIXELS:,}.", "Make it smaller.")
    if getattr(image, "is_animated", False) and image.format != "MPO":  # photos of phones, with a preview
        raise RowProblem("is animated.", "Use one of its frames.")
    return image


def _read(location: str) -> bytes:
    try:
        if location.startswith("data:"):
            return base64.b64decode(location.partition(",")[2], validate=True)
        with io.BufferedReader(parse_location(location).open()) as file:
            data = file.read(MAX_BYTES + 1)
    except binascii.Error:
        raise RowProblem("is not valid base64.") from None
    except RaylmError as error:
        raise RowProblem(error.problem) from None
    except FileNotFoundError as error:
        remedy = USE_IMAGE_FOLDER if is_image(location) else f"An image must be {IMAGE_VALUES}."
        raise RowProblem(f"cannot be read: {describe_io_error(error)}.", f"{remedy} {IGNORE_IMAGES}") from None
    except OSError as error:  # bare base64 is too long for a file name
        remedy = (
            f"An image must be {IMAGE_VALUES}."
            if parse_location(location).is_on_disk and not is_image(location)
            else ""
        )
        raise RowProblem(f"cannot be read: {describe_io_error(error)}.", remedy) from None
    if is_lfs_pointer(data):
        raise RowProblem(*LFS_POINTER)
    if len(data) > MAX_BYTES:
        raise RowProblem(f"is larger than {MAX_BYTES // 2**20} MiB.", "Make it smaller.")
    return data


def _compute_digest(data: bytes) -> str:
    return hashlib.blake2b(data, digest_size=8).hexdigest()


def describe_image(location: str) -> str:
    """Returns the path or URL of an image for messages."""
    return f"{location[:30]}…" if location.startswith("data:") else format_path(location)
