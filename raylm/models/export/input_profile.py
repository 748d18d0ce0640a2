"""The file input_profile.json of an exported model or adapter: what the inputs of nearly all training rows had in
common.

The file is uploaded with the model, so it has digests and ranges, and no text. data/tokenization/input_counts.py
computes it, and serving/drift/ compares requests with it.
"""

import json
import logging
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Literal

import msgspec

from raylm.utils.files import write_atomically

logger = logging.getLogger(__name__)

PROFILE_FILE = "input_profile.json"
GGUF_KEY = "raylm.input_profile"
"""Key of the file's text in the metadata of a GGUF file."""
IGNORE_DRIFT_HEADER = "X-Raylm-Ignore-Drift"
"""A server does not compare a request with the profile if this header is 1."""
ABSENT = ""
"""Digest of no system prompt, of no tools, and of a variable that is not set."""
ON = "true"
OFF = "false"
"""Digests of the two booleans, which stay readable."""


@dataclass(frozen=True, slots=True)
class InputProfile:
    """The content of input_profile.json. The digests are those of data/templates/traits.py. None: the rows vary."""

    num_rows: int
    """Number of rows that were counted, including those that `data.eval_ratio` holds out."""
    is_sample: bool = False
    """Whether they are only the first window, because the run has started before it had read the others."""
    system: str | None = None
    """Digest of the system prompt."""
    is_default_system: bool = False
    """Whether `system` is what the chat template writes for a conversation without a system prompt."""
    tools: str | None = None
    """Digest of the tools. Also None if the chat template does not show tools."""
    variables: dict[str, str] = field(default_factory=dict)
    """Variable of the chat template -> digest of its value. Those that vary are omitted."""
    prompt_tokens: tuple[int, int] | None = None
    """The 1st and the 99th percentile of the number of tokens before the last assistant turn."""
    version: Literal[1] = 1
    """Increase it if digests are computed in another way."""

    @property
    def needs_system_prompt(self) -> bool:
        """Whether requests must send a system prompt to be like the training rows."""
        return self.system is not None and not self.is_default_system

    def describe(self) -> dict[str, str]:
        """Returns a label and a text for each trait. Omits variables that are not set."""
        system = _describe_digest(self.system)
        if self.is_default_system and self.system:
            system = "the default of the chat template"
        texts = {"system prompt": system, "tools": _describe_digest(self.tools)}
        texts |= {name: _describe_digest(digest) for name, digest in self.variables.items() if digest != ABSENT}
        if self.prompt_tokens:
            texts["prompt length"] = "{:,} to {:,} tokens".format(*self.prompt_tokens)
        return texts

    def to_json(self) -> str:
        """Returns the text of the file."""
        return json.dumps(asdict(self), indent=1)

    def write(self, folder: Path) -> None:
        """Writes the file into the folder of a model or adapter."""
        write_atomically(folder / PROFILE_FILE, self.to_json())


def read_input_profile(folder: Path) -> InputProfile | None:
    """Returns the profile of a model or adapter. None if it has none, and after a warning if it cannot be used."""
    file = folder / PROFILE_FILE
    try:
        return msgspec.json.decode(file.read_bytes(), type=InputProfile)
    except (FileNotFoundError, NotADirectoryError):
        return None
    except (OSError, ValueError, RecursionError, msgspec.DecodeError) as error:
        logger.warning("%s is ignored, because it is damaged or from another version of raylm: %s", file, error)
        return None


def _describe_digest(digest: str | None) -> str:
    if digest is None:
        return "any"
    return {ABSENT: "none", ON: "on", OFF: "off"}.get(digest, f"the same in all (digest {digest})")
