"""The fingerprint of a run: the settings and the data that determine its steps.

Each attempt and each checkpoint contains it, so that a run resumes only with the same one (`check_fingerprint` in
runs/checkpoints/layout.py).
"""

import hashlib
from collections.abc import Mapping
from dataclasses import asdict
from datetime import date
from typing import Any

from raylm.config.base import map_texts
from raylm.config.objective import SUPERVISED
from raylm.config.train import TrainConfig
from raylm.data.cache import compute_key
from raylm.data.tokenization.table import TokenTable
from raylm.data.tokenization.window_reader import WindowedDataset
from raylm.runs.checkpoints.layout import CONTENT, ROWS, TOKENS, WINDOWS
from raylm.runs.fingerprint import File, Model, fingerprint_content, fingerprint_template
from raylm.utils.imports import remove_fingerprint
from raylm.utils.ray_jobs import make_job_paths_relative
from raylm.utils.urls import hide_secrets

_DATE = "data.date (in templates)"
_SETTINGS: dict[str, Any] = {
    "model": {"path", "rope"},
    "run": {"seed"},
    "data": {"max_seq_len", "packing", "shuffle", "template", "loss_on", "train_ratio", "split_seed"},
    "training": {"method", "global_batch_size", "ema_decay"},
    "rollout": {
        "rewards": {"__all__": {"path", "weight", "num_gpus"}},  # the content of a reward model counts as code
        **dict.fromkeys(
            ("num_generations", "max_tokens", "temperature", "environment", "max_turns", "steps_per_generation"), True
        ),
    },
    **dict.fromkeys(("optimizer", "schedule", "loss"), True),
}
"""The settings that are part of the fingerprint as they are, in the form of `include` of pydantic's `model_dump`."""
_WINDOW_SETTINGS = (
    "window_bytes",
    "piece_bytes",
    "eval_ratio",
    "sample",
    "max_rows",
    "truncation",
    "allow_special_tokens",
    "system",
)
"""The settings of `data` that can change later windows, while the tokens of the first one stay the same."""


def compute_run_fingerprint(config: TrainConfig, dataset: WindowedDataset, table: TokenTable) -> dict[str, Any]:
    """Returns the settings and the digests of the data that determine the results of steps.

    A resumed run may change only those in MAY_CHANGE (runs/checkpoints/layout.py). The first window is compared by its
    tokens. Later windows are not read yet, so data with several are also compared by the text of all pieces.

    table: the training rows of the first window.
    """
    rows = hashlib.sha256(table.lengths.tobytes() + str(table.count_loss_tokens()).encode())
    if config.objective.spec.row_kind != SUPERVISED:  # pairs with swapped sides have the same lengths
        rows.update(table.digests.tobytes())
    fingerprint = compute_settings_fingerprint(config)
    if len(dataset.windows) > 1:
        sources = config.data.train
        layouts = [(source.format, source.columns) for source in sources]
        mappings = compute_key(layouts, config.data.role_map, config.data.chat_template_kwargs)
        fingerprint[WINDOWS] = {
            **{name: getattr(config.data, name) for name in _WINDOW_SETTINGS},
            "format, columns, role_map, chat_template_kwargs": mappings,
            "pieces": compute_key([dataset.digest_source(index) for index in range(len(sources))]),
        }
    return fingerprint | {ROWS: rows.hexdigest(), TOKENS: table.compute_digest()}


def compute_settings_fingerprint(config: TrainConfig) -> dict[str, Any]:
    """Returns the part of the fingerprint that is known before the data."""
    config = map_texts(config, remove_fingerprint)  # the code of an object may change, like that of a file
    objective = {
        "name": config.objective.name,
        **{key: value for key, value in asdict(config.objective.settings).items() if key != "teacher"},
        "adapter of the reference model": fingerprint_reference_adapter(config),
    }
    teacher = config.objective.teacher
    needs_base = bool(config.method.merges or config.training.freeze or config.objective.name != "sft")
    fingerprint = dict(hide_secrets(config.model_dump(mode="json", include=_SETTINGS)))
    model = Model(config.model.path, config.model.revision, "sample" if needs_base else "none")
    fingerprint[CONTENT] = fingerprint_content(model)
    fingerprint[_DATE] = config.data.date.isoformat()
    if not config.objective.is_online:  # the section then only affects evaluations
        fingerprint["rollout"] = None
    if teacher:
        teacher = fingerprint_content(Model(teacher, config.objective.teacher_revision, "sample"))
    fingerprint |= {
        "data.template (its content)": fingerprint_template(config.data.template),
        "data.train (weights)": [source.weight for source in config.data.train],
        "training.freeze": list(config.training.freeze) or None,
        "objective": objective if config.objective.name != "sft" else {"name": "sft"},
        "objective.function": config.objective.function,
        "objective.teacher": teacher,
        "lisa": config.lisa.model_dump(mode="json") if config.training.method == "lisa" else None,
        "lora": config.lora.model_dump(mode="json", exclude={"adapter"}) if config.method.adapter else None,
    }
    return dict(make_job_paths_relative(fingerprint))


def fingerprint_reference_adapter(config: TrainConfig) -> str | None:
    """Returns a digest of `lora.adapter` if it is part of the reference model, else None."""
    adapter = config.lora.adapter if config.method.adapter else None
    if not adapter or not config.objective.spec.needs_reference:
        return None
    return fingerprint_content(File(f"{adapter}/adapter_model.safetensors"))[:16]


def pin_date(config: TrainConfig, fingerprint: Mapping[str, Any]) -> TrainConfig:
    """Sets `data.date` to the date of the run's first attempt, unless the user set it.

    fingerprint: the earlier run's fingerprint. Empty for a new run.
    """
    if _DATE not in fingerprint or "date" in config.data.model_fields_set:
        return config
    data = config.data.model_copy(update={"date": date.fromisoformat(fingerprint[_DATE])})
    return config.model_copy(update={"data": data})


def pin_learning_rate(config: TrainConfig, fingerprint: Mapping[str, Any]) -> TrainConfig:
    """Sets `optimizer.learning_rate` to that of the earlier run, unless the user set it.

    fingerprint: that of the earlier run. Empty for a new run.
    """
    if config.has_learning_rate or "optimizer" not in fingerprint:
        return config
    optimizer = config.optimizer.model_copy(update={"learning_rate": fingerprint["optimizer"]["learning_rate"]})
    return config.model_copy(update={"optimizer": optimizer})
