"""raylm: fine-tune, evaluate and serve large language models in one Ray-native system.

Each function of this module does the same as the command of its name. Heavy packages are imported only when a function
is called and its configuration is valid.
"""

import logging
from typing import TYPE_CHECKING, Any

from raylm.sdk.inference import compare, evaluate, generate, judge, score
from raylm.sdk.serving import delete_records, deploy, serve, verify
from raylm.sdk.training import connect, explain, export, plan, replay, sweep, train
from raylm.sdk.weights import distill_draft, export_gguf, extend_vocabulary, merge_adapter, push_to_hub, quantize
from raylm.version import __version__

if TYPE_CHECKING:
    from raylm.training.session import Session

__all__ = [
    "Session",
    "__version__",
    "compare",
    "connect",
    "delete_records",
    "deploy",
    "distill_draft",
    "evaluate",
    "explain",
    "export",
    "export_gguf",
    "extend_vocabulary",
    "generate",
    "judge",
    "merge_adapter",
    "plan",
    "push_to_hub",
    "quantize",
    "replay",
    "score",
    "serve",
    "sweep",
    "train",
    "verify",
]

# peft imports bitsandbytes. On CPUs, it warns of a missing package that only speeds up 4-bit inference.
logging.getLogger("bitsandbytes.backends.cpu.ops").setLevel(logging.ERROR)


def __getattr__(name: str) -> Any:
    """Imports the class Session when it is used."""
    if name == "Session":
        from raylm.training.session import Session

        return Session
    from raylm.config.migration import FORMER_NAMES, describe_renaming

    message = f"module 'raylm' has no attribute {name!r}"
    if new_name := FORMER_NAMES.get(f"raylm.{name}"):
        message += f". {describe_renaming(new_name)}"
    raise AttributeError(message)
