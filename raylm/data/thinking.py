"""Sets a chat template's thinking switch to match the training data.

With thinking on, a plain answer would be trained with an empty thinking block. The choice depends only on the settings
and the rows, so previews, sweep trials and resumed runs all make the same one.
"""

import logging
from collections.abc import Iterable, Sequence

from raylm.config.data import DataConfig
from raylm.config.train import TrainConfig
from raylm.data.dataset import FileDataset
from raylm.data.detection.resolve import NUM_FIRST_ROWS
from raylm.data.detection.rows import parse_raw_row
from raylm.data.files.readers import RawRow, format_position
from raylm.data.formats.parsed_row import ParsedRow
from raylm.data.formats.preference_pairs import RowConversations, build_row_conversations
from raylm.data.formats.reasoning import ReasoningMarkers, split_reasoning
from raylm.data.templates.jinja import list_variables
from raylm.data.templates.resolve import AUTO, find_reasoning_markers, get_default_template
from raylm.data.templates.thinking_switch import (
    SWITCHES,
    ThinkingSwitch,
    find_switch,
    find_switch_default,
)
from raylm.models.template_defaults import TemplateValue

logger = logging.getLogger(__name__)

_SWITCH_NAMES = frozenset({"reasoning_effort", *(switch.name for switch in SWITCHES)})
_HINTS = ("think", "THINK", "reasoning", "<|channel")
"""A row's JSON is only worth parsing if it contains one of these, or one of the template's own markers."""


def resolve_thinking(
    config: TrainConfig, dataset: FileDataset, rows: Iterable[tuple[int, RawRow]] | None = None
) -> TrainConfig:
    """Adds the thinking switch to `data.chat_template_kwargs` if it's unset and the template's default doesn't fit.

    Args:
        config: The run's settings.
        dataset: Its `data.train`.
        rows: The (file, row) pairs to search for reasoning, if the dataset's files have only the first rows.
    """
    data = config.data
    tokenizer = dataset.tokenizer
    if data.template != AUTO or not tokenizer.chat_template or config.objective.spec.scores:
        return config
    template = get_default_template(tokenizer)
    switch = find_switch(template)
    if switch is None or _SWITCH_NAMES & list_variables(template) & data.chat_template_kwargs.keys():
        return config
    if config.objective.is_online or not _affects_first_rows(switch, dataset):
        return config
    markers = find_reasoning_markers(AUTO, tokenizer, dataset.tokenizer_source.name)
    if where := _find_reasoning(dataset, rows or dataset.read_searched_rows(), markers):
        value = switch.on
        reason = f"{'a row' if rows else where} has reasoning"
    else:
        value = switch.off
        reason = "no reasoning was found in data.train"
    state = "off" if value == switch.off else "on"
    logger.info("thinking is %s because %s (to override, set chat_template_kwargs.%s)", state, reason, switch.name)
    if value == find_switch_default(template, switch):
        return config
    return config.replace({"data": _set_switch(data, switch, value)})


def _set_switch(data: DataConfig, switch: ThinkingSwitch, value: TemplateValue) -> DataConfig:
    return data.replace({"chat_template_kwargs": {**data.chat_template_kwargs, switch.name: value}})


def _affects_first_rows(switch: ThinkingSwitch, dataset: FileDataset) -> bool:
    """Returns whether the switch changes what's trained. It doesn't for plain text or prompts that are pre-rendered."""
    first = dataset.with_settings(max_seq_len=2**31 - 1, max_rows=NUM_FIRST_ROWS, sample=1.0)
    on = first.copy_with(config=_set_switch(first.config, switch, switch.on))
    off = first.copy_with(config=_set_switch(first.config, switch, switch.off))
    compared = ["input_ids", "loss_mask"]
    for batch in first.read_batches():
        for index in range(batch.num_rows):
            row = batch.slice(index, 1)
            if on.tokenize(row).select(compared) != off.tokenize(row).select(compared):
                return True
    return False


def _find_reasoning(
    dataset: FileDataset, rows: Iterable[tuple[int, RawRow]], markers: Sequence[ReasoningMarkers]
) -> str | None:
    """Returns the position of the first row that has reasoning and doesn't set the switch itself."""
    hints = (*_HINTS, *(each.closing for each in markers))
    for index, raw in rows:
        file = dataset.files[index]
        if raw.text and any(hint in raw.text for hint in hints):
            row = parse_raw_row(raw, file, dataset.config.role_map).row
            if row and _has_reasoning(row, markers):
                return format_position(file.path, raw.index, raw.line)
    return None


def _has_reasoning(row: ParsedRow, markers: Sequence[ReasoningMarkers]) -> bool:
    [sides] = build_row_conversations([row])
    if not isinstance(sides, RowConversations):
        return False
    texts = []
    for side in sides.rows:
        if side.kind == "text":
            texts.append(side.text)
        elif side.kind == "text2text":
            texts.append(side.text_pair[1])
        elif side.kind != "tokens" and _SWITCH_NAMES.isdisjoint(side.fields.get("chat_template_kwargs", {})):
            turns = [message for message in side.fields["messages"] if message["role"] == "assistant"]
            if any(turn.get("reasoning", "").strip() for turn in turns):
                return True
            texts += [turn["content"] for turn in turns]
    return any(split_reasoning(text, markers).reasoning for text in texts)
