"""Keeps a model config's multi-token prediction (MTP) layer count in sync with its files.

Transformers does not load these layers, but vLLM does for `speculation.method=mtp`. It fails at startup if
config.json counts layers that the files lack.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from transformers import PreTrainedConfig

MTP_KEYS = ("num_nextn_predict_layers", "mtp_num_hidden_layers", "num_mtp_modules", "mtp_config")
"""Keys under which a config.json stores the number of MTP layers."""


def remove_mtp_layers(hf_config: "PreTrainedConfig") -> None:
    """Changes the configuration of a model that is written without the MTP layers of its base."""
    for part in (hf_config, hf_config.get_text_config()):
        for key in MTP_KEYS:
            value = getattr(part, key, None)
            if value:
                setattr(part, key, 0 if isinstance(value, int) else None)
